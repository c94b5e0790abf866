"""Collects chunks into packs, and adds those to the repository and its index."""

from __future__ import annotations

from raftos.backup.index import ChunkIndex
from raftos.backup.repository import PACK_BYTES, PACK_CHUNKS, Repository
from raftos.chunks.content import Content


class PackWriter:
    def __init__(self, repository: Repository, index: ChunkIndex) -> None:
        self._repository = repository
        self._index = index
        self._pending: list[tuple[bytes, Content, bool]] = []
        self._pending_bytes = 0
        self.written: dict[str, int] = {}

    def add(self, name: bytes, content: Content) -> None:
        self._pending.append(self._repository.encode_chunk(name, content))
        self._pending_bytes += len(self._pending[-1][1])
        if self._pending_bytes >= PACK_BYTES or len(self._pending) >= PACK_CHUNKS:
            self.flush()

    def flush(self) -> None:
        if self._pending:
            locations = self._repository.write_pack(self._pending)
            self._index.add(locations)
            self.written[locations[-1].pack] = locations[-1].offset + locations[-1].length
            self._pending = []
            self._pending_bytes = 0
