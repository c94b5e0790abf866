"""Records a member's recent restarts in its data directory, and warns if they repeat.

The record is only a diagnostic: a member starts even if the file is damaged or cannot be written.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Self

import msgspec
import structlog

from raftos.common.durable import write_json
from raftos.errors import UNDECODABLE
from raftos.member.health.alarms import RESTARTS
from raftos.rpc.cluster import Alarm

FILE_NAME = "restarts.json"
WINDOW_S = 30 * 60
WARN_AT_CRASHES = 3
WARN_AT_RESTARTS = 6
"""Clean restarts need a higher threshold, since a rotation of the cluster secret alone takes three."""
STABLE_AFTER_S = 15 * 60
"""The uptime that ends the warning. The alert `RaftosRestarting` uses the same."""

_log = structlog.get_logger(__name__)


class _Restart(msgspec.Struct, frozen=True):
    at_s: float
    after_crash: bool


class _Record(msgspec.Struct, frozen=True):
    is_running: bool
    restarts: list[_Restart]


class RestartHistory:
    """Spans one run of a member. The run counts as a crash unless the block ends without an exception."""

    def __init__(self, data_dir: Path, name: str) -> None:
        self._file = data_dir / FILE_NAME
        self._name = name
        self._restarts: list[_Restart] = []
        self._started_s = time.monotonic()

    def __enter__(self) -> Self:
        previous = self._read()
        if previous is not None:
            now_s = time.time()
            self._restarts = [each for each in previous.restarts if abs(now_s - each.at_s) < WINDOW_S]
            self._restarts.append(_Restart(now_s, after_crash=previous.is_running))
        self._write(is_running=True)
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            self._write(is_running=False)

    def warnings(self) -> list[Alarm]:
        """Return a warning if this member has restarted too often, and is not stable yet."""
        crashes = sum(each.after_crash for each in self._restarts)
        is_repeated = crashes >= WARN_AT_CRASHES or len(self._restarts) >= WARN_AT_RESTARTS
        if not is_repeated or time.monotonic() - self._started_s >= STABLE_AFTER_S:
            return []
        text = (
            f"it restarted {len(self._restarts)} times within {WINDOW_S // 60} minutes, {crashes} of them "
            "after a crash or a kill; check its memory limit, and the log of its previous run"
        )
        return [Alarm(RESTARTS, text, self._name)]

    def _read(self) -> _Record | None:
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=_Record)
        except FileNotFoundError:
            return None
        except (OSError, *UNDECODABLE) as error:
            _log.warning("earlier restarts are not counted", file=str(self._file), reason=str(error))
            return None

    def _write(self, *, is_running: bool) -> None:
        try:
            write_json(self._file, _Record(is_running, self._restarts))
        except OSError as error:
            _log.warning("restarts may be miscounted", file=str(self._file), reason=error.strerror)
