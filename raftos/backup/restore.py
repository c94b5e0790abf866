"""Restore from a repository: the state as a snapshot file, and the chunks that a cluster lacks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import IO, Protocol

from raftos.backup.catalog import catalog_of
from raftos.backup.index import open_index
from raftos.backup.repository import PACK_BYTES, Location, Repository
from raftos.backup.results import Backup, Progress
from raftos.chunks.content import Content


class Destination(Protocol):
    """The cluster to restore into."""

    def lacking(self, names: list[bytes]) -> dict[bytes, int]:
        """Return the placement group of each named chunk that the cluster needs but has not stored
        durably.
        """

    def store(self, chunks: list[tuple[bytes, Content, int]]) -> None:
        """Store chunks durably, given as hash, content and placement group."""


def export_state(repository: Repository, backup_id: str | None, output: IO[bytes]) -> Backup:
    manifest = repository.choose(backup_id)
    with open_index(repository) as index, catalog_of(repository, index, manifest) as catalog:
        catalog.export(output)
    return manifest.backup


def send_contents(repository: Repository, cluster: Destination, progress: Progress) -> tuple[int, list[str]]:
    """Upload the chunks that the cluster is missing. Returns the bytes sent and the damaged packs found."""
    sent_bytes = done_bytes = 0
    with open_index(repository) as index:
        damaged, total_bytes = set(index.damaged), sum(index.packs.values())
        for pack, size_bytes in index.packs.items():
            locations = index.in_pack(pack)
            groups = cluster.lacking([each.hash for each in locations])
            if wanted := [each for each in locations if each.hash in groups]:
                sent_bytes += _send_pack(repository, cluster, wanted, groups, damaged)
            done_bytes += size_bytes
            progress(done_bytes, total_bytes)
    return sent_bytes, sorted(damaged)


def _send_pack(
    repository: Repository,
    cluster: Destination,
    wanted: Sequence[Location],
    groups: dict[bytes, int],
    damaged: set[str],
) -> int:
    batch: list[tuple[bytes, Content, int]] = []
    read_bytes = sent_bytes = 0
    for location, content in repository.read_chunks(wanted):
        if content is None:
            damaged.add(location.pack)
            continue
        batch.append((location.hash, content, groups[location.hash]))
        read_bytes += len(content)
        if read_bytes - sent_bytes >= PACK_BYTES:  # A pack can decompress to gigabytes.
            cluster.store(batch)
            batch, sent_bytes = [], read_bytes
    cluster.store(batch)
    return read_bytes
