"""The name of a chunk, and the ways in which its content is stored.

A chunk is up to 4 MiB of a file, and its name is the BLAKE3 of those bytes: whoever has the name can tell
whether the content is right, so a chunk never changes, and members that have one of this name have the same.

Content is stored as it is, or packed by lz4 if that saves at least an eighth. Packed content begins with its
plain length. How a chunk is stored says the place that has it: the end of a file's name, a column.
"""

from __future__ import annotations

import struct
from typing import ClassVar

from blake3 import blake3
from lz4 import block

from raftos.errors import InvalidInput, NoSpace, NotFound, RaftosError

CHUNK_BYTES = 4 * 1024 * 1024
NAME_BYTES = 32

SAMPLE_BYTES = 64 * 1024
"""So much is packed first, to see whether the rest is worth it: most large files are packed already."""
WORTH = 8
"""Packed content has to save one part of so many."""

Content = bytes | bytearray | memoryview

_LENGTH = struct.Struct("<I")


class Missing(NotFound):
    """This disk does not have the chunk."""


class Damaged(RaftosError):
    """The copy on this disk is not what its name says; it is set aside, and another one is needed."""

    code: ClassVar[str] = "damaged"


class Mistaken(InvalidInput):
    """The content that came is not the one that its name says."""


class Full(NoSpace):
    """The disk has to keep some room for what else is on it."""


def name_of(content: Content) -> bytes:
    return blake3(content).digest()


def packed(content: Content) -> bytes | None:
    """The content in less space; None if that saves too little."""
    sample = memoryview(content)[:SAMPLE_BYTES]
    if len(sample) < len(content) and not _is_worth(block.compress(sample), sample):
        return None
    found: bytes = block.compress(content)
    return found if _is_worth(found, content) else None


def _is_worth(smaller: Content, content: Content) -> bool:
    return len(smaller) * WORTH <= len(content) * (WORTH - 1)


def verified(name: bytes, stored: Content, *, is_packed: bool) -> Content:
    """The content of a chunk, from what was stored of it. Raises Damaged."""
    content = unpacked(stored) if is_packed else stored
    if content is None or name_of(content) != name:
        raise Damaged(f"the copy of chunk {name.hex()} on this disk is damaged")
    return content


def unpacked(stored: Content) -> Content | None:
    """None where that is not possible. The length is read first: a flipped bit could ask for gigabytes."""
    if len(stored) < _LENGTH.size or _LENGTH.unpack_from(stored)[0] > CHUNK_BYTES:
        return None
    try:
        found: bytes = block.decompress(stored)
    except block.LZ4BlockError:
        return None
    return found
