"""Ends the repair of a target, after a new backup has stored the damaged chunks again.

Damaged packs are rewritten only when no backup lacks anything. Until then they stay, because a pack that is
unreadable today may hold the only copy of a chunk.
"""

from __future__ import annotations

import logging
from contextlib import suppress

from raftos.backup.catalog import catalog_of
from raftos.backup.index import ChunkIndex
from raftos.backup.repack import repack
from raftos.backup.repository import Manifest, Repository
from raftos.backup.results import MAX_PATHS, DamagedBackup, Progress, TargetError
from raftos.backup.target import BACKUPS
from raftos.backup.verify import need_chunks, record_losses
from raftos.common.textinput import WARNINGS

MAX_NAMED = 5


def finish_repair(repository: Repository, index: ChunkIndex, progress: Progress) -> None:
    """Only warns of what remains, because the new backup does not depend on it."""
    warn = logging.getLogger(WARNINGS).warning
    try:
        if not repository.damage.recorded():
            return
        manifests = repository.manifests(problems=[])
        if not (backups := _damaged_backups(manifests, index, progress)):
            repository.confirm(manifests)
            for _ in repack(repository, index, list(index.damaged)):
                progress(0, 0)
        packs = index.damaged.keys() & repository.packs()
        repository.damage.clear_except(backups | packs)
    except (TargetError, DamagedBackup) as error:
        warn(
            "the backup is stored, but the repair of %s has not finished: %s",
            repository.target,
            error.message,
        )
        return
    if backups:
        warn(
            "the cluster no longer has the data to repair older backups (%d), such as %s; "
            "`raftos backup verify` names what they lack. To give them up, delete them from %s",
            len(backups),
            ", ".join(sorted(backups)[:MAX_NAMED]),
            repository.target,
        )
    elif not packs:
        warn("the damage in %s is repaired; check its storage", repository.target)


def _damaged_backups(manifests: list[Manifest], index: ChunkIndex, progress: Progress) -> set[str]:
    """Also marks the chunks of all backups as needed."""
    for manifest in manifests:
        progress(0, 0)
        with suppress(DamagedBackup), catalog_of(index, manifest) as catalog:  # It records a lost state.
            need_chunks(index, manifest, catalog)
            record_losses(index, manifest, catalog.unreadable_versions(index.find))
    damaged = {name for name in index.damage.seen if name.startswith(BACKUPS)}
    if index.damage.has_read_errors:
        # A backup that lists only some of what it never had cannot tell whether it needs the unreadable pack.
        damaged.update(each.name for each in manifests if len(each.backup.missing) >= MAX_PATHS)
    return damaged
