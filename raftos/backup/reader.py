"""Opens one backup to read parts of it, without a cluster."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from raftos.backup.catalog import Catalog, catalog_of
from raftos.backup.index import ChunkIndex, open_index
from raftos.backup.repository import Repository
from raftos.backup.results import Backup, DamagedBackup
from raftos.backup.target import BACKUPS
from raftos.chunks.content import Content
from raftos.errors import InvalidInput
from raftos.state.domains.files import Opened


class OpenBackup(NamedTuple):
    backup: Backup
    catalog: Catalog
    chunks: ChunkIndex

    def read(self, path: str) -> Iterator[tuple[bytes, Content]]:
        """Yield a file's chunks with their hashes. Raises DamagedBackup, at the latest after the last."""
        yield from self.read_opened(*self.catalog.open(path))

    def read_opened(self, opened: Opened, names: Iterator[bytes]) -> Iterator[tuple[bytes, Content]]:
        """Like `read`, for what `Catalog.open` has returned."""
        digest = hashlib.sha256()
        size_bytes = 0
        for name in names:
            content = self.chunks.read(name)
            digest.update(content)
            size_bytes += len(content)
            yield name, content
        if size_bytes != opened.size_bytes or opened.sha256 not in {"", digest.hexdigest()}:
            raise DamagedBackup("its size or checksum is wrong")

    def record_loss(self) -> None:
        """Mark the backup as damaged, unless it was incomplete from the start."""
        if self.backup.complete:
            self.chunks.damage.add(
                f"{BACKUPS}/{self.backup.id}", f"backup {self.backup.id} lacks file contents"
            )


@contextmanager
def open_backup(repository: Repository, backup_id: str | None) -> Iterator[OpenBackup]:
    """The named backup, or the newest complete one. Raises NotFound, InvalidInput, DamagedBackup."""
    if backup_id is None and (problem := repository.ambiguity()):
        raise InvalidInput(f"{problem}; choose one by its id (--id)")
    with (
        repository.pinned(backup_id) as manifest,
        open_index(repository) as index,
        catalog_of(index, manifest) as catalog,
    ):
        source = OpenBackup(manifest.backup, catalog, index)
        try:
            yield source
        except DamagedBackup:
            source.record_loss()
            raise
