"""The cache of file contents, with read-ahead. Its size is bounded for all open files together."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass

from raftos.errors import RaftosError

BLOCK_BYTES = 8 << 20
CACHE_BYTES = 48 << 20
BLOCKS_AHEAD = 2
IDLE_S = 1.0
"""A block that was used more recently is not evicted, so that many readers do not displace each other."""

StartRead = Callable[[int, int], Future[bytes]]


@dataclass
class _Block:
    content: Future[bytes]
    size_bytes: int
    used_s: float


class BlockCache:
    """Thread-safe. A `file` is any object that stands for one version."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._blocks: dict[tuple[object, int], _Block] = {}
        self._size_bytes = 0

    def read(self, file: object, file_bytes: int, start_read: StartRead, at: int, size_bytes: int) -> bytes:
        """Read a range, which is shorter at the end of the file. Raises RaftosError."""
        parts, end = [], min(at + size_bytes, file_bytes)
        while at < end:
            number, offset = divmod(at, BLOCK_BYTES)
            count = min(end - at, BLOCK_BYTES - offset)
            with self._lock:
                is_sequential = (file, number - 1) in self._blocks or (
                    number == 0 and offset > BLOCK_BYTES // 8
                )
                if is_sequential:
                    self._drop((file, number - 2))
                block = self._load(file, file_bytes, start_read, number)
                for ahead in range(1, BLOCKS_AHEAD + 1) if is_sequential else ():
                    self._load(file, file_bytes, start_read, number + ahead)
            part = None
            with suppress(RaftosError):  # It may have been requested before an outage or a rename.
                part = block.content.result()[offset : offset + count] if block else None
            if part is None:
                with self._lock:
                    self._drop((file, number))
                part = start_read(at, count).result()
            parts.append(part)
            at += count
        return b"".join(parts)

    def _load(self, file: object, file_bytes: int, start_read: StartRead, number: int) -> _Block | None:
        now_s, size_bytes = time.monotonic(), min(BLOCK_BYTES, file_bytes - number * BLOCK_BYTES)
        if (block := self._blocks.get((file, number))) is None and size_bytes > 0:
            if self._size_bytes + size_bytes > CACHE_BYTES:
                for key in [key for key, each in self._blocks.items() if each.used_s < now_s - IDLE_S]:
                    self._drop(key)
            if self._size_bytes + size_bytes > CACHE_BYTES:
                return None
            block = self._blocks[file, number] = _Block(
                start_read(number * BLOCK_BYTES, size_bytes), size_bytes, 0
            )
            self._size_bytes += size_bytes
        if block is not None:
            block.used_s = now_s
        return block

    def _drop(self, key: tuple[object, int]) -> None:
        if (block := self._blocks.pop(key, None)) is not None:
            self._size_bytes -= block.size_bytes

    def forget(self, file: object) -> None:
        with self._lock:
            for key in [key for key in self._blocks if key[0] is file]:
                self._drop(key)
