"""Hashes of the blocks of a chunk, which verify a small part of it without reading the rest.

They are computed from verified content, and exist only in memory.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from raftos.chunks.content import NAME_BYTES, Content, name_of

BLOCK_BYTES = 128 * 1024
"""A multiple of a page, for direct I/O. Each hash releases the GIL, so smaller blocks slow a busy member."""
MAX_CHUNKS = 4_096
"""They cover about 8 GiB of files, and take about 3 MiB."""


class BlockHashes(NamedTuple):
    size_bytes: int
    """The size of the chunk."""
    digests: bytes

    def around(self, part: range) -> range:
        """Widen a byte range of the chunk to whole blocks."""
        stop = -(-part.stop // BLOCK_BYTES) * BLOCK_BYTES
        return range(part.start - part.start % BLOCK_BYTES, min(stop, self.size_bytes))

    def match(self, blocks: range, content: Content) -> bool:
        """Whether `content` is what the chunk has in a range that `around` returned."""
        offset = blocks.start // BLOCK_BYTES * NAME_BYTES
        return len(content) == len(blocks) and self.digests.startswith(hash_blocks(content).digests, offset)


def hash_blocks(content: Content) -> BlockHashes:
    view = memoryview(content)
    digests = (name_of(view[at : at + BLOCK_BYTES]) for at in range(0, len(view), BLOCK_BYTES))
    return BlockHashes(len(view), b"".join(digests))


class RecentHashes:
    """The block hashes of the most recently used chunks, by name. It is not thread-safe."""

    def __init__(self) -> None:
        self._hashes: OrderedDict[bytes, BlockHashes] = OrderedDict()

    def get(self, name: bytes) -> BlockHashes | None:
        if name in self._hashes:
            self._hashes.move_to_end(name)
        return self._hashes.get(name)

    def add(self, name: bytes, hashes: BlockHashes) -> None:
        self._hashes[name] = hashes
        if len(self._hashes) > MAX_CHUNKS:
            self._hashes.popitem(last=False)
