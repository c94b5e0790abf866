"""Errors from opening and writing the journal.

The `StartupError` subclasses abort the daemon's start and are shown to the operator. The consensus driver
handles the other two: it retries after `DiskFull`, and stops the process after `JournalFailed`.
"""

from __future__ import annotations

from raftos.errors import REJOIN_ADVICE, StartupError


class LogLost(StartupError):
    """Entries or votes are missing or damaged, so the member must rejoin under a new id."""


class CorruptJournal(LogLost):
    """Durable journal data failed validation. The files were not modified."""

    def __init__(self, name: str, offset: int, what: str, *, is_in_tail: bool = False) -> None:
        message = (
            f"the journal is damaged ({name}, byte {offset}: {what}); nothing was changed, but this member "
            f"must not run after losing its votes; {REJOIN_ADVICE}"
        )
        if is_in_tail:
            message += ". If a power cut did this to most members, see `raftos recover --truncate-journal`"
        super().__init__(message)
        self.name = name
        self.offset = offset
        self.is_in_tail = is_in_tail
        """Whether a record of the last segment fails a checksum, as after a write that lost a block."""


class WrongIdentity(StartupError):
    """The journal was written by another member, or for another cluster."""


class NewerFormat(StartupError):
    """The journal was written by a version of raftos with another format."""


class DiskFull(Exception):
    """The disk or quota is full. No part of the journal write counts as written; retry it later."""


class JournalFailed(Exception):
    """An I/O error left it unknown what is durable. The process must stop, and must not retry."""
