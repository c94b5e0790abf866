"""Cuts a changed file into chunks, so that a small change stores few bytes.

Unchanged chunks stay. An overwritten chunk is split, so the next write there costs less: 2 MiB, then 256 KiB,
then 32 KiB. Appended bytes become a chunk, and eight similar ones at the end are merged.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from hashlib import sha256
from typing import NamedTuple

from blake3 import blake3

from raftos.rpc.chunks import MAX_BATCH_BYTES

assert sys.platform == "linux"

FAN_OUT = 8
MIN_SPLIT_BYTES = 32 << 10
SPARE_CHUNKS = 128
"""A file with more chunks than this, plus one per MiB, is cut again from scratch."""


class Block(NamedTuple):
    """A range of a file, with its hash if it is a chunk."""

    at: int
    size_bytes: int
    name: bytes = b""


def split(start: int, end: int, step: int = MAX_BATCH_BYTES) -> list[Block]:
    return [Block(at, min(step, end - at)) for at in range(start, end, step)]


def cut(file: int, size_bytes: int, base: Sequence[Block]) -> tuple[list[Block], str]:
    """The chunks and the SHA-256 of a file that had the chunks `base`. Reads the whole file."""
    blocks: list[Block] = []
    end = 0
    merge_bytes = MAX_BATCH_BYTES
    for block in base:
        end = min(block.at + block.size_bytes, size_bytes)
        if blake3(os.pread(file, block.size_bytes, block.at)).digest() == block.name:
            blocks.append(block)
        else:
            blocks += split(block.at, end, max(-(-block.size_bytes // FAN_OUT), MIN_SPLIT_BYTES))
            merge_bytes = 2 * MIN_SPLIT_BYTES
    blocks += split(end, size_bytes)
    for index, block in enumerate(blocks[: 1 - FAN_OUT] if end < size_bytes else ()):
        if block.size_bytes * FAN_OUT // 2 <= size_bytes - block.at <= merge_bytes:
            blocks[index:] = split(block.at, size_bytes)
            break
    if len(blocks) > SPARE_CHUNKS + (size_bytes >> 20):
        blocks = split(0, size_bytes)
    digest = sha256()
    for index, block in enumerate(blocks):
        data = os.pread(file, block.size_bytes, block.at)
        digest.update(data)
        blocks[index] = block._replace(name=block.name or blake3(data).digest())
    return blocks, digest.hexdigest()
