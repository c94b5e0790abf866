"""The sizes of a segment's chunks. A segment without a row has fixed-size chunks.

Offsets must not come from `file_chunks.bytes`: the first upload to claim a chunk sets that, unverified.
"""

from __future__ import annotations

import sqlite3
import struct
from collections.abc import Sequence

from raftos.levels import VARIABLE_CHUNKS_SINCE
from raftos.state.domain import Context
from raftos.state.tally import STATE_BYTES, enabled_level

_SIZE = struct.Struct("<I")


def stored_sizes(db: sqlite3.Connection, segment: int, level: int) -> list[int]:
    """Return the size of each chunk of a segment; an empty list if they have the fixed size."""
    if level < VARIABLE_CHUNKS_SINCE:
        return []
    row = db.execute("SELECT sizes FROM file_chunk_sizes WHERE segment = ?", (segment,)).fetchone()
    return [size for (size,) in _SIZE.iter_unpack(row[0])] if row else []


def store_sizes(db: sqlite3.Connection, segment: int, sizes: Sequence[int], context: Context) -> None:
    """Replace a segment's sizes. Without sizes, delete its row."""
    before = stored_sizes(db, segment, context.level)
    if sizes:
        db.execute(
            "REPLACE INTO file_chunk_sizes (segment, sizes) VALUES (?, ?)",
            (segment, b"".join(map(_SIZE.pack, sizes))),
        )
    elif before:
        db.execute("DELETE FROM file_chunk_sizes WHERE segment = ?", (segment,))
    context.counts[STATE_BYTES] += _SIZE.size * (len(sizes) - len(before))


def sizes_bytes(db: sqlite3.Connection) -> int:
    """Return how many bytes the stored chunk sizes add to the state size."""
    if enabled_level(db) < VARIABLE_CHUNKS_SINCE:
        return 0
    return int(db.execute("SELECT total(length(sizes)) FROM file_chunk_sizes").fetchone()[0])
