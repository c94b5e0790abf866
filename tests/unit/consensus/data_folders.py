"""Opens and fills a member's journal, snapshots and state."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from raftos.consensus.configuration import Configuration, encode
from raftos.consensus.raft.guard import NO_OP, REGULAR
from raftos.consensus.snapshots import Header, Stored, pieces_of
from raftos.consensus.startup import Opened, open_data
from raftos.levels import FORMAT, OLDEST_FORMAT
from raftos.state.command import encode_entry, encode_request, new_request_id
from raftos.state.domains.kv import Put

EPOCH_MS = 1_700_000_000_000
CONFIGURATION = encode(Configuration.of("abc"))
OTHER_VERSIONS: list[dict[str, Any]] = [
    {"state_format": FORMAT + 1},
    {"state_format": OLDEST_FORMAT - 1},
    {"configuration": encode(Configuration.of("abc")).replace(b"voter", b"ghost")},
    {"configuration": b"\x10\x92\x91\x93\xa1\xff"},
]
"""Overrides of header fields that make a snapshot look like one from an incompatible version."""


@contextmanager
def opened(folder: Path) -> Iterator[Opened]:
    folder.mkdir(exist_ok=True)
    parts = open_data(folder, "cluster", "a")
    try:
        yield parts
    finally:
        parts.machine.close()
        parts.snapshots.close()
        parts.journal.close()


def put(number: int) -> bytes:
    request = encode_request(new_request_id(EPOCH_MS), Put(key="key", value=b"%d" % number))
    return encode_entry(EPOCH_MS + number, [request])


def fill(parts: Opened, count: int, *, term: int = 1) -> None:
    """Append and apply some entries, durably."""
    journal = parts.journal
    if journal.last_index == 0:
        journal.append(bytes((NO_OP,)), 1, 0)
        parts.machine.apply([(1, b"")])
    journal.set_hard_state(term, "a")
    for _ in range(count):
        index = journal.last_index + 1
        journal.append(bytes((REGULAR,)) + put(index), index, term)
        parts.machine.apply([(index, put(index))])
    write = journal.take()
    assert write is not None
    journal.writer.write(write)
    journal.finish(write)
    parts.machine.sync()


def snapshot(parts: Opened, folder: Path, *, term: int = 1, **changes: Any) -> Stored:
    """Write a snapshot of the current state, with the header fields in `changes` overridden."""
    copied = parts.machine.copy_to(folder / "copy.sqlite3")
    header = Header(
        "cluster",
        copied.applied_index,
        term,
        CONFIGURATION,
        copied.time_ms,
        copied.revision,
        copied.state_hash,
        copied.format,
        copied.size_bytes,
        "1.0",
        0,
    )
    header = msgspec.structs.replace(header, **changes)
    return parts.snapshots.write(header, pieces_of(folder / "copy.sqlite3"))


def giver(folder: Path, count: int = 30, *, term: int = 1, **changes: Any) -> Path:
    """Create another member with a snapshot of `count` writes, and return its snapshot directory."""
    with opened(folder) as parts:
        fill(parts, count, term=term)
        snapshot(parts, folder, term=term, **changes)
    return folder / "snapshots"
