"""A marker outside the data directory that reveals a lost journal.

A member that lost its journal has lost entries and votes that the others rely on. If it restarted under its
old id, it could help elect a leader that is missing committed entries. The data directory alone cannot reveal
this: an emptied directory or an unmounted volume looks like that of a new member.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import structlog

from raftos.common.durable import write_file
from raftos.config import Config

_log = structlog.get_logger(__name__)


class JournalMarker:
    """The file `CONFIG.begun`, which names the member. If it cannot be written, a loss goes undetected."""

    def __init__(self, configuration: Path, config: Config) -> None:
        self.file = configuration.with_suffix(".begun")
        self._identity = msgspec.json.encode({"cluster_id": config.cluster_id, "member_id": config.member_id})

    def is_remembered(self) -> bool:
        """Return whether the marker shows that this member id has had a journal."""
        try:
            return self.file.read_bytes() == self._identity
        except OSError:
            return False

    def remember(self) -> None:
        """Write the marker durably, once the journal exists. On a full disk, the next start retries."""
        if self.is_remembered():
            return
        try:
            write_file(self.file, self._identity)
        except OSError as error:
            _log.warning("a lost journal would not be noticed", file=str(self.file), reason=error.strerror)
