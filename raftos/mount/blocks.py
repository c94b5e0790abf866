"""The caches of file contents: on disk by content hash, and in memory for the reads in progress."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3

from raftos.errors import RaftosError
from raftos.mount.buffers import CACHED
from raftos.mount.layout import Block, split
from raftos.mount.store import Store
from raftos.state.domains.inodes import Inode

assert sys.platform == "linux"

BLOCK_BYTES = 8 << 20
"""The unit of reads from a file whose chunks are not known."""
WHOLE_BYTES = 256 << 10
"""A file up to this size is read as one block."""
PAGE_BYTES = 4096
MEMORY_BYTES = 32 << 20
AHEAD_BYTES = 12 << 20
BLOCKS_AHEAD = 8
MAX_CACHED_FILES = 50_000
MAX_CACHED_CHUNKS = 20_000
IDLE_S = 1.0
"""A block that was used more recently stays in memory, so that many readers do not displace each other."""


class DiskCache:
    """Blocks in a private directory, verified when read. The least recently used one is deleted first."""

    def __init__(self, directory: Path, limit_bytes: int) -> None:
        self._directory = directory
        self.limit_bytes = limit_bytes
        self._size_bytes = 0
        self._blocks: OrderedDict[bytes, tuple[int, bytes]] = OrderedDict()

    def _file(self, key: bytes) -> Path:
        return self._directory / (key.hex() + CACHED)

    def __contains__(self, key: bytes) -> bool:
        return key in self._blocks

    def get(self, key: bytes) -> bytes | None:
        if key in self._blocks:
            with suppress(OSError):
                data = self._file(key).read_bytes()
                if blake3(data).digest() == self._blocks[key][1]:
                    self._blocks.move_to_end(key)
                    return data
            self._drop(key)
        return None

    def put(self, key: bytes, data: bytes) -> None:
        if key not in self._blocks:
            self._blocks[key] = (len(data) + PAGE_BYTES, blake3(data).digest())
            self._size_bytes += len(data) + PAGE_BYTES
            try:
                self._file(key).write_bytes(data)
            except OSError:
                self.shrink(0)
            self.shrink(self.limit_bytes)

    def shrink(self, size_bytes: int) -> None:
        while self._size_bytes > size_bytes or len(self._blocks) > MAX_CACHED_FILES:
            self._drop(next(iter(self._blocks)))

    def _drop(self, key: bytes) -> None:
        self._size_bytes -= self._blocks.pop(key)[0]
        with suppress(OSError):
            self._file(key).unlink()


@dataclass
class _Loaded:
    content: asyncio.Task[bytes | None]
    size_bytes: int
    used_s: float = 0.0


def _key(inode: Inode, block: Block) -> bytes:
    """A file's SHA-256 is only its writer's claim, so the content id is part of the key."""
    return blake3(
        repr((block.size_bytes, block.name or (inode.content, inode.sha256, block.at))).encode()
    ).digest(16)


class Blocks:
    """Methods raise RaftosError."""

    def __init__(self, store: Store, disk: DiskCache) -> None:
        self._store = store
        self._disk = disk
        self._loaded: dict[bytes, _Loaded] = {}
        self._layouts: dict[tuple[int, str], Sequence[Block]] = {}
        self._size_bytes = self._chunks = 0

    async def layout(self, path: str, inode: Inode) -> Sequence[Block]:
        """A version's chunks; none if it is tiny, or they are not known."""
        if inode.size_bytes <= PAGE_BYTES:
            return ()
        if (layout := self._layouts.get((inode.content, inode.sha256))) is None:
            layout = await self._store.layout(path, inode)
            self._keep_layout(inode, layout)
        return layout

    def _keep_layout(self, inode: Inode, layout: Sequence[Block]) -> None:
        if self._chunks > MAX_CACHED_CHUNKS:
            self._layouts = {}
            self._chunks = 0
        self._layouts[inode.content, inode.sha256] = layout
        self._chunks += len(layout) + 1

    def _fits_on_disk(self, inode: Inode) -> bool:
        return inode.size_bytes <= self._disk.limit_bytes // 8

    async def add(self, inode: Inode, layout: Sequence[Block], file: int) -> None:
        """Cache a version that this mount has stored."""
        if layout:
            self._keep_layout(inode, layout)
        for block in layout if inode.size_bytes > WHOLE_BYTES else split(0, inode.size_bytes):
            if self._fits_on_disk(inode) and (key := _key(inode, block)) not in self._disk:
                self._disk.put(key, os.pread(file, block.size_bytes, block.at))
                await asyncio.sleep(0)

    async def read(self, path: str, inode: Inode, at: int, size_bytes: int, *, ahead: bool = True) -> bytes:
        """Read a range, which is shorter at the end of the file."""
        parts = []
        end = min(at + size_bytes, inode.size_bytes)
        layout = await self.layout(path, inode) if inode.size_bytes > WHOLE_BYTES else ()
        while at < end:
            index = bisect_left(layout, (at + 1,)) - 1
            start = at - at % BLOCK_BYTES
            block, *following = layout[index : index + BLOCKS_AHEAD] or split(
                start, min(start + 3 * BLOCK_BYTES, inode.size_bytes), BLOCK_BYTES
            )
            loading = self._load(path, inode, block)
            for each in following:
                if each.at < (at + AHEAD_BYTES if ahead else end):
                    self._load(path, inode, each)
            stop = min(end, block.at + block.size_bytes)
            data = await asyncio.shield(loading) if loading else None
            if data is None or stop == block.at + block.size_bytes:
                self._drop(_key(inode, block))
            parts.append(
                data[at - block.at : stop - block.at]
                if data
                else await self._store.read(path, inode, at, stop - at)
            )
            at = stop
        return b"".join(parts)

    def _load(self, path: str, inode: Inode, block: Block) -> asyncio.Task[bytes | None] | None:
        now_s = time.monotonic()
        key = _key(inode, block)
        if key not in self._loaded:
            if self._size_bytes + block.size_bytes > MEMORY_BYTES:
                for other, each in list(self._loaded.items()):
                    if each.used_s < now_s - IDLE_S and each.content.done():
                        self._drop(other)
            if self._size_bytes + block.size_bytes > MEMORY_BYTES:
                return None
            self._loaded[key] = _Loaded(
                asyncio.create_task(self._fetch(path, inode, block)), block.size_bytes
            )
            self._size_bytes += block.size_bytes
        self._loaded[key].used_s = now_s
        return self._loaded[key].content

    async def _fetch(self, path: str, inode: Inode, block: Block) -> bytes | None:
        """None after a failure, which may be over when the block is needed."""
        key = _key(inode, block)
        data = self._disk.get(key)
        if data is None:
            with suppress(RaftosError):
                data = await self._store.read(path, inode, block.at, block.size_bytes)
                if self._fits_on_disk(inode):
                    self._disk.put(key, data)
        return data

    def _drop(self, key: bytes) -> None:
        if (loaded := self._loaded.pop(key, None)) is not None:
            self._size_bytes -= loaded.size_bytes
