"""Restore from a repository: the state as a snapshot file, and the chunks that a cluster lacks."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import IO, Protocol, TypeVar

from raftos.backup.catalog import catalog_of
from raftos.backup.index import open_index
from raftos.backup.repository import PACK_BYTES, Location, Repository
from raftos.backup.results import Backup, Progress
from raftos.chunks.content import Content
from raftos.common.progress import OnPhase, ignore_phase
from raftos.errors import NotFound

PACKS_IN_FLIGHT = 3

Item = TypeVar("Item")


class Destination(Protocol):
    """The cluster to restore into."""

    def lacking(self, names: list[bytes]) -> dict[bytes, int]:
        """Return the placement group of each named chunk that the cluster needs but has not stored
        durably.
        """

    def store(self, chunks: list[tuple[bytes, Content, int]]) -> None:
        """Store chunks durably, given as hash, content and placement group."""


def export_state(
    repository: Repository, backup_id: str | None, output: IO[bytes], on_phase: OnPhase = ignore_phase
) -> Backup:
    with (
        repository.pinned(backup_id) as manifest,
        open_index(repository) as index,
        catalog_of(index, manifest, on_phase) as catalog,
    ):
        catalog.export(output, on_phase)
    return manifest.backup


def send_contents(repository: Repository, cluster: Destination, progress: Progress) -> tuple[int, list[str]]:
    """Upload the chunks that the cluster is missing. Returns the bytes sent and the damaged packs found."""
    sent_bytes = done_bytes = 0
    sending: deque[tuple[Future[int], int]] = deque()
    with open_index(repository) as index, ThreadPoolExecutor(PACKS_IN_FLIGHT) as threads:
        seen = set[str]()
        # A prune may move chunks to new packs meanwhile. It writes those before it deletes the old ones.
        while packs := {pack: size for pack, size in index.packs.items() if pack not in seen}:
            total_bytes = done_bytes + sum(packs.values())
            for count, (pack, size_bytes) in enumerate(packs.items(), 1):
                sent = threads.submit(_send_pack, repository, cluster, index.in_pack(pack))
                sending.append((sent, size_bytes))
                while len(sending) >= (PACKS_IN_FLIGHT if count < len(packs) else 1):
                    sent, pack_bytes = sending.popleft()
                    sent_bytes += sent.result()
                    done_bytes += pack_bytes
                    progress(done_bytes, total_bytes)
            seen.update(packs)
            index.refresh()
    return sent_bytes, sorted(index.damaged)


def _send_pack(repository: Repository, cluster: Destination, locations: Sequence[Location]) -> int:
    groups = cluster.lacking([each.hash for each in locations])
    if not (wanted := [each for each in locations if each.hash in groups]):
        return 0
    batch: list[tuple[bytes, Content, int]] = []
    read_bytes = sent_bytes = 0
    for location, content in _unless_pruned(repository.read_chunks(wanted)):
        if content is None:
            continue
        batch.append((location.hash, content, groups[location.hash]))
        read_bytes += len(content)
        if read_bytes - sent_bytes >= PACK_BYTES:  # A pack can decompress to gigabytes.
            cluster.store(batch)
            batch = []
            sent_bytes = read_bytes
    cluster.store(batch)
    return read_bytes


def _unless_pruned(chunks: Iterator[Item]) -> Iterator[Item]:
    with suppress(NotFound):
        yield from chunks
