"""Finds and discards a damaged end of the journal, on an operator's command.

A power cut can store the later blocks of an unsynced write without an earlier one. That looks like damage to
a record that was synced and acknowledged, so startup never discards it.
"""

from __future__ import annotations

import msgspec

from raftos.consensus.journal.errors import CorruptJournal
from raftos.consensus.journal.records import PREAMBLE_BYTES, JournalIdentity
from raftos.consensus.journal.recovery import Recovery
from raftos.consensus.journal.storage import Storage
from raftos.errors import Conflict

_ADVICE = (
    "nothing was changed. If another member is intact, let this one rejoin, after `raftos recover` on that "
    "member if the majority is lost. Otherwise restore a backup, or the newest file in this member's "
    "snapshots directory; see 'Backup and restore' in the manual"
)


class Tail(msgspec.Struct, frozen=True):
    """The part of a segment from its first damaged record. `last_index` is the last entry before it."""

    file: str
    offset: int
    size_bytes: int
    last_index: int


def damaged_tail(storage: Storage, identity: JournalIdentity, committed_index: int) -> Tail:
    """Find the damaged end of the journal, without changing it.

    Raises Conflict unless an unsynced write can explain the damage, and StartupError or OSError.
    """
    recovery = Recovery(storage, identity, cache_bytes=0)
    try:
        recovery.replay()
    except CorruptJournal as error:
        name = error.name
        offset = error.offset
        last_index = recovery.log.last_index
        is_in_first_header = offset <= PREAMBLE_BYTES and not recovery.segment
        if not error.is_in_tail or is_in_first_header:
            raise Conflict(
                f"the damage ({name}, byte {offset}) is not at the journal's end; {_ADVICE}"
            ) from error
        if last_index < committed_index:
            raise Conflict(
                f"the journal is damaged after entry {last_index}, but entries up to {committed_index} are "
                f"known to be committed; {_ADVICE}"
            ) from error
        rest = storage.read(name, offset, storage.size(name) - offset)
        return Tail(name, offset, len(rest.rstrip(b"\0")), last_index)
    raise Conflict("the journal is not damaged; nothing was changed")


def discard(storage: Storage, tail: Tail) -> None:
    """Truncate the segment at the start of its damaged tail, durably. Raises OSError."""
    storage.truncate(tail.file, tail.offset)
    storage.sync(tail.file)
