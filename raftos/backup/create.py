"""Creation of a backup: take a snapshot, copy the chunks that the repository lacks, write the manifest.

The cluster deletes a chunk an hour after its last use, so one can vanish during a long backup. A new snapshot
no longer needs it, and only the difference is copied.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from typing import BinaryIO, NamedTuple, Protocol

from msgspec.structs import replace

from raftos.backup.catalog import Catalog, open_catalog
from raftos.backup.index import ChunkIndex, open_index
from raftos.backup.pack_writer import PackWriter
from raftos.backup.repair import finish_repair
from raftos.backup.repository import Manifest, Repository, warned
from raftos.backup.results import Backup, DamagedBackup, Progress, TargetError
from raftos.backup.scratch import scratch_file
from raftos.chunks.content import CHUNK_BYTES, Content, name_of
from raftos.common.progress import Phase
from raftos.errors import Conflict, Denied
from raftos.rpc.chunks import MAX_BATCH_BYTES
from raftos.rpc.secrets import StoreKeys
from raftos.state.domains.files import MAX_CHUNKS

MAX_SNAPSHOTS = 4
READ_AHEAD = 3


class Source(Protocol):
    """The cluster to back up."""

    stale: bool
    """Whether snapshots are one member's local state."""

    def save_snapshot(self, file: BinaryIO) -> None: ...

    def reject_snapshot(self, damage: DamagedBackup) -> None:
        """Avoid the last snapshot's member. `save_snapshot` raises DamagedBackup if no other is left."""

    def report(self, phase: Phase) -> None: ...

    def store_keys(self) -> StoreKeys: ...

    def fetch(self, group: int, names: list[bytes]) -> Future[dict[bytes, Content]]:
        """Start reading verified chunks. The result omits those that no member has."""


class _Batch(NamedTuple):
    group: int
    names: list[bytes]
    size_bytes: int


def create(
    repository: Repository,
    source: Source,
    progress: Progress,
    *,
    encrypted_at_rest: bool = False,
    volumes: Sequence[str] = (),
) -> Backup:
    """Add a backup to a locked repository. After an interruption the next one reuses the packs written."""

    def repairing(_done_bytes: int, _total_bytes: int) -> None:
        source.report(Phase("repairing the target"))

    with open_index(repository) as index:
        index.verify_suspects(repairing)
        writer = PackWriter(repository, index)
        try:
            manifest = _copy(repository, index, writer, source, progress, encrypted_at_rest=encrypted_at_rest)
        except TargetError:  # Probably full: give the space back.
            with suppress(TargetError):
                for pack in writer.written:
                    repository.target.delete(pack)
            raise
        if gone := {*index.packs, *writer.written} - repository.packs().keys():
            raise Conflict(
                f"{min(gone)} was deleted from {repository.target} during the backup, perhaps by another "
                "program; no backup was added, so repeat it"
            )
        manifest = replace(manifest, backup=replace(manifest.backup, omitted_volumes=list(volumes)))
        repository.write_manifest(manifest)
        finish_repair(repository, index, repairing)
        return warned(manifest).backup


def _copy(
    repository: Repository,
    index: ChunkIndex,
    writer: PackWriter,
    source: Source,
    progress: Progress,
    *,
    encrypted_at_rest: bool,
) -> Manifest:
    missing: list[str] = []
    with scratch_file() as snapshot:
        for _ in range(MAX_SNAPSHOTS):
            with _intact_catalog(source, snapshot) as catalog:
                created_s = time.time()
                if source.stale:
                    _refuse_older(repository, catalog)
                catalog.drop_unreachable(snapshot, source.report)
                wanted = catalog.store_key_ids if repository.cipher.encrypts else set()
                exported = source.store_keys() if wanted else _output_keys(repository, source)
                _copy_chunks(catalog, index, writer, source, progress)
                before, missing = missing, catalog.unreadable_versions(index.find)
                size_bytes = sum(size for _, size, _ in catalog.chunks()) + catalog.header.raw_bytes
            was_rotated = not source.stale and not wanted <= {*exported.keys, *exported.locked}
            if not was_rotated and (not missing or missing == before):
                break
        # In packs of its own, which are freed together with this backup.
        snapshot_bytes = snapshot.seek(0, os.SEEK_END)
        snapshot.seek(0)
        names = []
        while piece := snapshot.read(CHUNK_BYTES):
            names.append(name_of(piece))
            writer.add(names[-1], piece)
            source.report(Phase("storing the state", snapshot.tell(), snapshot_bytes))
        writer.flush()
    backup = Backup(
        id=_new_id(created_s, repository.ids()),
        created_ms=int(created_s * 1000),
        cluster_id=catalog.header.cluster_id,
        index=catalog.header.index,
        revision=catalog.header.revision,
        files=catalog.files,
        size_bytes=size_bytes,
        added_bytes=sum(writer.written.values()),
        encrypted=repository.cipher.encrypts,
        complete=not missing,
        missing=missing,
        secrets=catalog.secrets,
        has_store_key=bool(wanted) and wanted <= exported.keys.keys(),
        suspect=catalog.header.is_disputed,
        encrypted_at_rest=encrypted_at_rest,
    )
    return Manifest(backup, repository.next_sequence(), names, exported.keys, exported.output_keys)


def _output_keys(repository: Repository, source: Source) -> StoreKeys:
    """The keys of a cluster without secrets. None goes to a JWT."""
    if repository.cipher.encrypts:
        with suppress(Denied):
            return StoreKeys({}, [], source.store_keys().output_keys)
    return StoreKeys({}, [])


@contextmanager
def _intact_catalog(source: Source, snapshot: BinaryIO) -> Iterator[Catalog]:
    with ExitStack() as stack:
        while True:
            source.save_snapshot(snapshot)
            try:
                catalog = stack.enter_context(open_catalog(snapshot, source.report))
                break
            except DamagedBackup as error:
                source.reject_snapshot(error)
        yield catalog


def _refuse_older(repository: Repository, catalog: Catalog) -> None:
    """The state of a lagging member would become the newest backup, which `restore` and `prune` prefer."""
    header = catalog.header
    for backup in (each.backup for each in repository.manifests(problems=[])):
        if backup.complete and backup.cluster_id == header.cluster_id and backup.index > header.index:
            raise Conflict(
                f"backup {backup.id} (index {backup.index}) is newer than this member's state (index "
                f"{header.index}); nothing was added. Use another member, or another target"
            )


def _new_id(created_s: float, taken: list[str]) -> str:
    while True:
        backup_id = time.strftime("%Y%m%d-%H%M%S-", time.gmtime(created_s)) + os.urandom(2).hex()
        if backup_id not in taken:
            return backup_id


def _copy_chunks(
    catalog: Catalog, index: ChunkIndex, writer: PackWriter, source: Source, progress: Progress
) -> None:
    total_bytes = sum(size for name, size, _ in catalog.chunks() if not index.find(name))
    batches = _batches((name, size, group) for name, size, group in catalog.chunks() if not index.find(name))
    in_flight: deque[tuple[int, Future[dict[bytes, Content]]]] = deque()
    done_bytes = 0
    while True:
        progress(done_bytes, total_bytes)
        source.report(Phase("copying file contents", done_bytes, total_bytes))
        while len(in_flight) < READ_AHEAD and (batch := next(batches, None)):
            in_flight.append((batch.size_bytes, source.fetch(batch.group, batch.names)))
        if not in_flight:
            break
        size_bytes, fetched = in_flight.popleft()
        for name, content in fetched.result().items():
            writer.add(name, content)
        done_bytes += size_bytes
    writer.flush()


def _batches(chunks: Iterable[tuple[bytes, int, int]]) -> Iterator[_Batch]:
    """Group chunks into requests."""
    names: list[bytes] = []
    current = total = 0
    for name, size, group in chunks:
        if names and (group != current or total + size > MAX_BATCH_BYTES or len(names) == MAX_CHUNKS):
            yield _Batch(current, names, total)
            names = []
            total = 0
        names.append(name)
        current = group
        total = total + size
    if names:
        yield _Batch(current, names, total)
