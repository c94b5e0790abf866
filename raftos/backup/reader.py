"""Opens one backup to read parts of it, without a cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from raftos.backup.catalog import Catalog, catalog_of
from raftos.backup.index import ChunkIndex, open_index
from raftos.backup.repository import Repository
from raftos.backup.results import Backup, DamagedBackup
from raftos.errors import InvalidInput


class OpenBackup(NamedTuple):
    backup: Backup
    catalog: Catalog
    chunks: ChunkIndex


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
        try:
            yield OpenBackup(manifest.backup, catalog, index)
        except DamagedBackup:
            if manifest.backup.complete:
                repository.damage.add(manifest.name, f"backup {manifest.backup.id} lacks file contents")
            raise
