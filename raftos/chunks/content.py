"""Chunk names, compression and verification.

A chunk is up to 4 MiB of a file, and is named by the BLAKE3 hash of its content. So a chunk is immutable,
anyone with its name can verify it, and equal names mean equal content on every member.

Content is stored raw, or packed (compressed with lz4) if that saves at least an eighth. Packed content starts
with its uncompressed length. A file name's suffix or a database column records which form is stored.
"""

from __future__ import annotations

import struct
from typing import ClassVar

from blake3 import blake3
from lz4 import block

from raftos.common.limits import CHUNK_BYTES as CHUNK_BYTES
from raftos.errors import InvalidInput, NoSpace, NotFound, RaftosError

NAME_BYTES = 32

SAMPLE_BYTES = 64 * 1024
"""How many leading bytes are compressed as a trial, because most large files are already compressed."""
MIN_SAVING_DIVISOR = 8
"""Compression is used only if it saves at least 1/N of the size."""

Content = bytes | bytearray | memoryview

_LENGTH = struct.Struct("<I")


class Missing(NotFound):
    """This disk does not have the chunk."""


class Damaged(RaftosError):
    """This disk's replica of a chunk fails verification. It is set aside, and must be fetched again."""

    code: ClassVar[str] = "damaged"


class HashMismatch(InvalidInput):
    """The received content does not match the chunk's hash."""


class Full(NoSpace):
    """The disk is full, apart from the space reserved for other data."""


def name_of(content: Content) -> bytes:
    return blake3(content).digest()


def packed(content: Content) -> bytes | None:
    """Compress content with lz4; None if that saves too little."""
    sample = memoryview(content)[:SAMPLE_BYTES]
    if len(sample) < len(content) and not _saves_enough(block.compress(sample), sample):
        return None
    result: bytes = block.compress(content)
    return result if _saves_enough(result, content) else None


def _saves_enough(compressed: Content, content: Content) -> bool:
    return len(compressed) * MIN_SAVING_DIVISOR <= len(content) * (MIN_SAVING_DIVISOR - 1)


def verified(name: bytes, stored: Content, *, is_packed: bool) -> Content:
    """Decompress a stored chunk if necessary, and verify it against its hash. Raises Damaged."""
    content = unpacked(stored) if is_packed else stored
    if content is None or name_of(content) != name:
        raise Damaged(f"the copy of chunk {name.hex()} on this disk is damaged")
    return content


def unpacked(stored: Content) -> Content | None:
    """Decompress a chunk; None if it is corrupt. A corrupt length could allocate gigabytes, so check it."""
    if len(stored) < _LENGTH.size or _LENGTH.unpack_from(stored)[0] > CHUNK_BYTES:
        return None
    try:
        result: bytes = block.decompress(stored)
    except block.LZ4BlockError:
        return None
    return result
