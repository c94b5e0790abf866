"""Writes, reads and damages the chunks on one disk."""

from __future__ import annotations

import os
import random
import sqlite3
from contextlib import closing
from pathlib import Path

from raftos.chunks.buffers import Buffers
from raftos.chunks.content import CHUNK_BYTES, name_of
from raftos.chunks.disk import Disk

BUFFERS = Buffers(4)
LONG, ODD, SHORT = CHUNK_BYTES, 100_001, 1_000


def random_bytes(size_bytes: int, seed: int = 1) -> bytes:
    return random.Random(seed).randbytes(size_bytes)


def keep(disk: Disk, content: bytes, name: bytes | None = None) -> bytes:
    buffer = BUFFERS.take()
    buffer[: len(content)] = content
    name = name or name_of(content)
    try:
        disk.keep(name, buffer, len(content))
    finally:
        BUFFERS.give(buffer)
    return name


def read(disk: Disk, name: bytes) -> bytes:
    buffer = BUFFERS.take()
    try:
        return bytes(disk.read(name, buffer))
    finally:
        BUFFERS.give(buffer)


def flip(file: Path, at: int) -> None:
    """Flip one bit of a file; a negative `at` counts from the end."""
    with file.open("r+b") as opened:
        opened.seek(at, os.SEEK_END if at < 0 else os.SEEK_SET)
        [byte] = opened.read(1)
        opened.seek(-1, os.SEEK_CUR)
        opened.write(bytes([byte ^ 4]))


def make_released_layout(folder):
    (folder / "small" / "1").mkdir(parents=True)
    with closing(sqlite3.connect(folder / "small" / "1" / "chunks.sqlite3")) as db:
        db.executescript(
            "PRAGMA page_size = 8192; PRAGMA auto_vacuum = INCREMENTAL; CREATE TABLE chunks "
            "(name BLOB PRIMARY KEY, is_packed INTEGER NOT NULL, body BLOB NOT NULL) STRICT, WITHOUT ROWID"
        )


CONTENTS = {
    name_of(each): each
    for each in (random_bytes(50 + 9 * seed + 20_000 * (seed % 50 == 0), seed) for seed in range(300))
}


def opened(folder):
    return closing(Disk(folder, BUFFERS, floor_bytes=0))


def maintain(disk):
    while disk.small.maintain(disk.free_bytes()):
        pass


def everything(disk):
    return {name: read(disk, name) for name in disk.has(CONTENTS)}
