"""Records durably that this member's state is corrupt and must not be served.

A state that differs from the majority's, or is damaged on disk, cannot recover: the member stops serving
until it is repaired. The reason is stored in the data directory so that it survives a restart:

    corrupt.json    {"reason"}

The file is synced before it is renamed into place. Its existence is enough at the next start, even if it is
unreadable. If it cannot be written, the reason is kept in memory and `persist` retries.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from raftos.common.durable import write_file

FILE_NAME = "corrupt.json"
REMEDY = (
    "unless it repairs itself, rebuild its state, or let it rejoin with `raftos dev rejoin N` or `raftos "
    "start --rejoin`; see 'Repair a member' in the manual"
)

_log = structlog.get_logger(__name__)


class QuarantineRecord(msgspec.Struct, frozen=True):
    """The contents of `corrupt.json`."""

    reason: str


class Quarantine:
    """Records that a member's state is corrupt: in a file in `directory`, or only in memory without one."""

    def __init__(self, directory: Path | None = None) -> None:
        self._file = None if directory is None else directory / FILE_NAME
        self._unwritten: QuarantineRecord | None = None
        self.lost: str | None = self._load()
        """A message that says why the state is untrusted and what to do; None while the state is healthy."""

    def mark_corrupt(self, reason: str) -> None:
        """Mark the state as corrupt. Only the first reason is retained."""
        if self.lost is None:
            self.lost = _message(reason)
            self._unwritten = QuarantineRecord(reason)
            _log.critical("the state of this member is not to be trusted", reason=reason)
        self.persist()

    def persist(self) -> None:
        """If the state is corrupt, write the reason to `corrupt.json`, unless that is already done."""
        if (
            self._file is not None
            and self._unwritten is not None
            and _write_record(self._file, self._unwritten)
        ):
            self._unwritten = None

    def _load(self) -> str | None:
        """Return the message for the corruption that an earlier run recorded, or None."""
        if self._file is None or not self._file.exists():
            return None
        reason = "an earlier run found it damaged"
        # The marker file's existence is what quarantines the member; its content only gives the reason.
        with suppress(OSError, msgspec.MsgspecError):
            reason = msgspec.json.decode(self._file.read_bytes(), type=QuarantineRecord).reason
        return _message(reason)


def _message(reason: str) -> str:
    return f"the state of this member cannot be trusted: {reason}; {REMEDY}"


def _write_record(file: Path, record: QuarantineRecord) -> bool:
    """Write the file durably, and return whether that succeeded."""
    try:
        write_file(file, msgspec.json.encode(record))
    except OSError as error:
        _log.error("cannot write the corruption marker; will retry", file=str(file), reason=str(error))
        return False
    return True
