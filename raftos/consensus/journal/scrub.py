"""Verifies the checksums of a journal that is in use, so that damage is found before the next start."""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from raftos.consensus.journal.errors import CorruptJournal
from raftos.consensus.journal.journal import Journal
from raftos.consensus.journal.records import segment_number
from raftos.consensus.journal.segment import SegmentReader
from raftos.consensus.journal.storage import FileStorage

ADVICE = "do not stop this member, which could not start again; see 'Repair a member' in the manual"
CONFIRM_S = 0.5
"""The wait before damage is checked again, in which a write in progress can finish."""
PACE_RECORDS = 256
"""How many records are read between two calls of `pace`, in which the scan can rest."""


def _segments(folder: Path) -> list[str]:
    """List the segment files of a journal directory, oldest first."""
    with suppress(FileNotFoundError):
        return sorted(each.name for each in folder.iterdir() if segment_number(each.name))
    return []


async def find_missing(folder: Path, journal: Journal) -> str | None:
    """Describe the loss of a segment, or return None. Raises OSError."""
    expected = journal.durable_names()
    present = await asyncio.to_thread(_segments, folder)
    still_expected = expected & journal.durable_names()  # The others were compacted meanwhile.
    absent = still_expected.difference(present)
    return f"the journal's file {min(absent)} is missing from {folder}; {ADVICE}" if absent else None


def find_damage(folder: Path, pace: Callable[[], None]) -> str | None:
    """Describe the first damaged record, or return None. Call it on a thread. Raises OSError."""
    names = _segments(folder)
    for name in names:
        is_last = name == names[-1]
        offset = _damaged_offset(folder, name, pace, is_last=is_last)
        if offset is None:
            continue
        # A record that is being written can look damaged, but not twice at one offset.
        time.sleep(CONFIRM_S)
        if _damaged_offset(folder, name, pace, is_last=is_last) == offset:
            return f"the journal is damaged ({name}, byte {offset}); {ADVICE}"
    return None


def _damaged_offset(folder: Path, name: str, pace: Callable[[], None], *, is_last: bool) -> int | None:
    """Return the offset of a segment's first damaged record, or None if it is intact."""
    try:
        with closing(FileStorage(folder)) as storage, suppress(FileNotFoundError):  # It was compacted.
            reader = SegmentReader(storage, name, is_last=is_last)
            if reader.preamble() is not None:
                while all(reader.next() for _ in range(PACE_RECORDS)):
                    pace()
    except CorruptJournal as error:
        return error.offset
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return 0
    return None
