"""Deletes the backups that no rule keeps and no reader uses, then frees the chunks that no backup needs.

Only a complete and intact backup counts for a rule. The rules apply only to the chosen clusters. The
backups of any other all stay, with every chunk that they need, whichever cluster stored it.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection

from raftos.backup.catalog import catalog_of
from raftos.backup.damage import REMEDY
from raftos.backup.index import ChunkIndex, open_index
from raftos.backup.leases import being_read
from raftos.backup.repack import repack, sparse_packs
from raftos.backup.repository import Manifest, Repository
from raftos.backup.results import DamagedBackup, Progress, Pruned
from raftos.backup.retention import Retention, Selection
from raftos.backup.sharing import taking_turns
from raftos.backup.verify import need_chunks, record_losses
from raftos.common.textinput import WARNINGS
from raftos.errors import NotFound


def prune(
    repository: Repository,
    retention: Retention,
    progress: Progress,
    *,
    cluster_ids: Collection[str],
    dry_run: bool,
    check: bool = True,
) -> Pruned:
    """Apply the rules to the backups of `cluster_ids`, counted together.

    With `check`, the backups that remain are read whole before any is deleted.

    Raises DamagedBackup at the end for new damage, or a damaged newest backup. Other damage only warns,
    because a scheduler that retries would add backups until they displace the older ones.
    """
    retention.validate()
    is_shared = len(repository.cluster_ids()) > 1
    with taking_turns(repository.target, is_shared=is_shared, on_wait=lambda: progress(0, 0)):
        known = repository.damage.recorded()
        if not (manifests := repository.manifests()):  # The packs may be the only copy of the contents.
            raise NotFound(f"there are no backups in {repository.target}; nothing was pruned")
        chosen = [each for each in manifests if each.backup.cluster_id in cluster_ids]
        others: defaultdict[str, list[Manifest]] = defaultdict(list)
        for each in manifests:
            if each.backup.cluster_id not in cluster_ids:
                others[each.backup.cluster_id].append(each)
        with open_index(repository) as index:
            index.verify_suspects(progress)
            plan = _Plan(repository, index, known, progress, check=check)
            plan.select(chosen, Selection(retention))
            for group in others.values():
                plan.select(group, Selection(Retention(last=len(group))))
            plan.spare_readers()
            repository.confirm(manifests)
            if not dry_run:
                plan.delete_manifests()
            freed_bytes = _free_packs(repository, index, progress, dry_run=dry_run)
    ids = [each.backup.id for each in manifests]
    removed = [each for each in ids if each in plan.doomed]
    newest = (chosen or manifests)[-1]
    for name, problem in repository.damage.seen.items():
        if name not in known or name == newest.name:
            done = f"{'would delete' if dry_run else 'deleted'} {len(removed)} of {len(ids)} backups"
            raise DamagedBackup(f"{problem}; {done}, counting only intact ones. {REMEDY}")
    return Pruned(removed, [each for each in ids if each not in plan.doomed], freed_bytes)


class _Plan:
    """Collects the backups to delete, and marks the chunks of the others as needed."""

    def __init__(
        self,
        repository: Repository,
        index: ChunkIndex,
        known_damage: set[str],
        progress: Progress,
        *,
        check: bool,
    ) -> None:
        self._repository = repository
        self._index = index
        self._known_damage = known_damage
        self._progress = progress
        self._check = check
        self.doomed: dict[str, Manifest] = {}

    def select(self, manifests: list[Manifest], selection: Selection) -> None:
        for manifest in reversed(manifests):
            if not selection.wants(manifest.backup, is_oldest=manifest is manifests[0]):
                self.doomed[manifest.backup.id] = manifest
            elif self._retain(manifest, has_successor=not selection.is_empty):
                selection.count(manifest.backup)

    def spare_readers(self, *, are_deleted: bool = False) -> None:
        for backup_id in sorted(being_read(self._repository.target, self.doomed)):
            logging.getLogger(WARNINGS).warning(
                "backup %s is being read, so it stays until the next prune", backup_id
            )
            manifest = self.doomed.pop(backup_id)
            if are_deleted:
                self._repository.write_manifest(manifest)
            self._retain(manifest, has_successor=True)

    def delete_manifests(self) -> None:
        """A reader stores its lease and then reads the manifest, so it either fails or is seen afterwards."""
        for manifest in reversed(self.doomed.values()):
            self._progress(0, 0)
            self._repository.target.delete(manifest.name)
        self.spare_readers(are_deleted=True)

    def _retain(self, manifest: Manifest, *, has_successor: bool) -> bool:
        """Returns whether the backup counts."""
        try:
            with catalog_of(self._index, manifest) as catalog:
                need_chunks(self._index, manifest, catalog)
                if self._check:
                    self._index.verify_needed(self._progress)
                lost = catalog.unreadable_versions(self._index.find)
        except DamagedBackup as error:
            # Without the state its chunks are unknown, so they are freed only if the loss has proved lasting.
            if (
                has_successor
                and manifest.name in self._known_damage
                and not self._index.damage.has_read_errors
            ):
                self._index.need(manifest.snapshot)
                return False
            raise DamagedBackup(
                f"{error.message}; nothing was pruned. To give it up, delete {manifest.name}"
            ) from error
        record_losses(self._index, manifest, lost)
        return manifest.backup.complete and not manifest.backup.suspect and not lost


def _free_packs(repository: Repository, index: ChunkIndex, progress: Progress, *, dry_run: bool) -> int:
    unused, sparse = sparse_packs(index)
    total_bytes = sum(unused.values()) + sum(sparse.values())
    if dry_run:
        return total_bytes
    done_bytes = 0
    for name, size_bytes in unused.items():  # First, because rewriting needs space.
        progress(done_bytes, total_bytes)
        repository.target.delete(name)
        done_bytes += size_bytes
    for size_bytes in repack(repository, index, list(sparse)):
        done_bytes += size_bytes
        progress(done_bytes, total_bytes)
    return done_bytes
