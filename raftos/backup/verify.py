"""Verification of a repository."""

from __future__ import annotations

from itertools import chain

from raftos.backup.catalog import Catalog, catalog_of
from raftos.backup.index import ChunkIndex, open_index
from raftos.backup.leases import reading
from raftos.backup.repository import Manifest, Repository, warned
from raftos.backup.results import MAX_PATHS, DamagedBackup, Progress, Verification
from raftos.common.progress import OnPhase, Phase, ignore_phase
from raftos.errors import NotFound


def verify(
    repository: Repository, backup_id: str | None, progress: Progress, on_phase: OnPhase = ignore_phase
) -> Verification:
    """Read every pack, or those of one backup, and check that each file version has all its chunks."""
    problems: list[str] = []
    with reading(repository.target, None):
        manifests = (
            [*map(warned, repository.manifests(problems))]
            if backup_id is None
            else [repository.choose(backup_id)]
        )
        if not manifests and not problems:
            raise NotFound(f"there are no backups in {repository.target}")
        with open_index(repository) as index:
            index.refresh()  # A single listing can miss a chunk that a prune moves.
            skipped = set() if backup_id is None else _unused_by(index, manifests[0], on_phase)
            read_bytes = _read_packs(index, skipped, progress, on_phase)
            losses = {each.backup.id: _losses(index, each, on_phase) for each in manifests}
            problems += [
                text for pack, text in index.damaged.items() if pack not in skipped or any(losses.values())
            ]
    problems += chain.from_iterable(losses.values())
    return Verification(not problems, [key for key, lost in losses.items() if not lost], problems, read_bytes)


def _unused_by(index: ChunkIndex, manifest: Manifest, on_phase: OnPhase) -> set[str]:
    with catalog_of(index, manifest, on_phase) as catalog:
        need_chunks(index, manifest, catalog)
    return {pack for pack in index.packs if not index.needed_in(pack)}


def _read_packs(index: ChunkIndex, skipped: set[str], progress: Progress, on_phase: OnPhase) -> int:
    """Returns the bytes read. If a prune rewrites a pack meanwhile, the new one is read too."""
    read_bytes = 0
    done = set(skipped)
    while packs := {pack: size_bytes for pack, size_bytes in index.packs.items() if pack not in done}:
        total_bytes = read_bytes + sum(packs.values())
        for pack in sorted(packs):
            index.verify(index.in_pack(pack))
            read_bytes += packs[pack]
            progress(read_bytes, total_bytes)
            on_phase(Phase("verifying the contents", read_bytes, total_bytes))
        done.update(packs)
    return read_bytes


def _losses(index: ChunkIndex, manifest: Manifest, on_phase: OnPhase) -> list[str]:
    try:
        with catalog_of(index, manifest, on_phase) as catalog:
            lost = catalog.unreadable_versions(index.find)
    except DamagedBackup as error:
        return [error.message]
    record_losses(index, manifest, lost)
    return [f"backup {manifest.backup.id} lacks the contents of {version}" for version in lost]


def need_chunks(index: ChunkIndex, manifest: Manifest, catalog: Catalog) -> None:
    index.need(chain(manifest.snapshot, (name for name, _, _ in catalog.chunks())))


def record_losses(index: ChunkIndex, manifest: Manifest, unreadable: list[str]) -> None:
    """Record a backup as damaged, unless it may never have had these file versions."""
    backup = manifest.backup
    if len(backup.missing) < MAX_PATHS and (lost := set(unreadable).difference(backup.missing)):
        index.damage.add(manifest.name, f"backup {backup.id} lacks the contents of {min(lost)}")
