"""Verification and pruning of a repository."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import chain

from raftos.backup.catalog import Catalog, catalog_of
from raftos.backup.index import ChunkIndex, open_index
from raftos.backup.repack import repack, sparse_packs
from raftos.backup.repository import Location, Manifest, Repository, warned
from raftos.backup.results import DamagedBackup, Progress, Pruned, Verification
from raftos.backup.target import BACKUPS
from raftos.common.progress import OnPhase, Phase, ignore_phase
from raftos.errors import InvalidInput, NotFound


def verify(
    repository: Repository, backup_id: str | None, progress: Progress, on_phase: OnPhase = ignore_phase
) -> Verification:
    """Read every pack, or those of one backup, and check that each file version has all its chunks."""
    problems: list[str] = []
    manifests = (
        [*map(warned, repository.manifests(problems))]
        if backup_id is None
        else [repository.choose(backup_id)]
    )
    if not manifests and not problems:
        raise NotFound(f"there are no backups in {repository.target}")
    with open_index(repository) as index:
        packs = set(index.packs)
        if backup_id is not None:
            with catalog_of(index, manifests[0], on_phase) as catalog:
                names = _chunks_of(manifests[0], catalog)
                packs = {location.pack for name in names for location in index.find(name)}
        read_bytes, total_bytes = 0, sum(index.packs[pack] for pack in packs)
        for pack in sorted(packs):
            _verify(repository, index, index.in_pack(pack))
            read_bytes += index.packs[pack]
            progress(read_bytes, total_bytes)
            on_phase(Phase("verifying the contents", read_bytes, total_bytes))
        losses = {each.backup.id: _losses(index, each, on_phase) for each in manifests}
        problems += [text for pack, text in index.damaged.items() if pack in packs or any(losses.values())]
    problems += chain.from_iterable(losses.values())
    return Verification(not problems, [key for key, lost in losses.items() if not lost], problems, read_bytes)


def _verify(repository: Repository, index: ChunkIndex, locations: list[Location]) -> None:
    for location, content in repository.read_chunks(locations):
        if content is None:
            index.discard(location)
            index.damaged.setdefault(location.pack, f"{location.pack} is damaged: a chunk fails its checksum")


def _losses(index: ChunkIndex, manifest: Manifest, on_phase: OnPhase) -> list[str]:
    try:
        with catalog_of(index, manifest, on_phase) as catalog:
            lost = catalog.unreadable_versions(index.find)
    except DamagedBackup as error:
        return [error.message]
    return [f"backup {manifest.backup.id} lacks the contents of {version}" for version in lost]


def _chunks_of(manifest: Manifest, catalog: Catalog) -> Iterator[bytes]:
    return chain(manifest.snapshot, (name for name, _, _ in catalog.chunks()))


def prune(
    repository: Repository,
    keep: int,
    progress: Progress,
    *,
    across_clusters: bool,
    dry_run: bool,
    check: bool = True,
) -> Pruned:
    """Delete backups older than the `keep` newest complete ones, then free the chunks that no backup uses.

    Each cluster counts separately: backups of a reinstalled, empty cluster must not displace the real ones.
    With `check`, no backup of a cluster is deleted until a newer one has been read whole and found intact.
    """
    if keep < 1:
        raise InvalidInput("keep at least 1 backup")
    kept: list[str] = []
    removed: list[str] = []
    complete: Counter[str] = Counter()
    with repository.target.lock(), open_index(repository) as index:
        if not (manifests := repository.manifests()):  # The packs may be the only copy of the contents.
            raise NotFound(f"there are no backups in {repository.target}; nothing was pruned")
        clusters = ["" if across_clusters else each.backup.cluster_id for each in manifests]
        for manifest, cluster in zip(reversed(manifests), reversed(clusters), strict=True):
            backup = manifest.backup
            if complete[cluster] >= keep:
                removed.insert(0, backup.id)
                continue
            kept.insert(0, backup.id)
            try:
                with catalog_of(index, manifest) as catalog:
                    index.need(_chunks_of(manifest, catalog))
                    counts = backup.complete and not backup.suspect
                    if check and counts and not complete[cluster] and clusters.count(cluster) > keep:
                        for pack in index.packs:
                            progress(0, 0)
                            _verify(repository, index, index.needed_in(pack))
                    complete[cluster] += counts and not catalog.unreadable_versions(index.find)
            except DamagedBackup as error:
                raise DamagedBackup(
                    f"{error.message}; nothing was pruned. To give it up, delete {BACKUPS}/{backup.id}"
                ) from error
        unused, sparse = sparse_packs(index)
        doomed = {f"{BACKUPS}/{backup_id}": 0 for backup_id in removed} | unused
        done_bytes, total_bytes = 0, sum(unused.values()) + sum(sparse.values())
        if dry_run:
            return Pruned(removed, kept, total_bytes)
        for name, size_bytes in doomed.items():  # First, because rewriting needs space.
            progress(done_bytes, total_bytes)
            repository.target.delete(name)
            done_bytes += size_bytes
        for size_bytes in repack(repository, index, list(sparse)):
            progress(done_bytes := done_bytes + size_bytes, total_bytes)
    return Pruned(removed, kept, done_bytes)
