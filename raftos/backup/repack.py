"""Frees the unused chunks of packs that backups still use, by copying the others to new packs.

An old pack is deleted only after its needed chunks were read back from other packs. So an interruption leaves
at most one pack of duplicates, and readers find a moved chunk by listing the packs again.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from itertools import accumulate

from raftos.backup.index import ChunkIndex
from raftos.backup.pack_writer import PackWriter
from raftos.backup.repository import PACK_BYTES, Location, Repository
from raftos.backup.results import DamagedBackup, TargetError, TargetFull
from raftos.common.textinput import WARNINGS

MAX_UNUSED = 0.25
"""The unused bytes that may remain, as a share of the needed ones."""


def sparse_packs(index: ChunkIndex) -> tuple[dict[str, int], dict[str, int]]:
    """The packs to delete, and those to rewrite, the emptiest first; each with the bytes that this frees.

    A damaged pack stays, because its contents are unknown or may still be recovered. So does one that
    was listed but missing when it was read: the index has none of its chunks.
    """
    needed = {
        pack: sum(each.length for each in index.needed_in(pack))
        for pack in index.packs
        if pack not in index.damage.seen
    }
    unused = {
        pack: index.packs[pack]
        for pack, size_bytes in needed.items()
        if not size_bytes and index.in_pack(pack)
    }
    waste = {
        pack: sum(each.length for each in index.in_pack(pack)) - size_bytes
        for pack, size_bytes in needed.items()
        if size_bytes
    }
    excess_bytes = sum(waste.values()) - MAX_UNUSED * sum(needed.values())
    sparse = {}
    for pack in sorted(waste, key=lambda pack: waste[pack] / needed[pack], reverse=True):
        if excess_bytes <= 0:
            break
        sparse[pack] = waste[pack]
        excess_bytes -= waste[pack]
    return unused, sparse


def repack(repository: Repository, index: ChunkIndex, packs: Sequence[str]) -> Iterator[int]:
    """Rewrite packs, and yield the bytes freed by each batch. A target that takes no pack gives a warning."""
    needed_bytes = {pack: sum(each.length for each in index.needed_in(pack)) for pack in packs}
    leaving = {*packs, *index.damaged}
    left = sorted(packs, key=needed_bytes.__getitem__)  # On a full target, each makes room for the next.
    batch_bytes = PACK_BYTES // 2
    while left:
        batch = _next_batch(left, needed_bytes, batch_bytes)
        try:
            yield _rewrite(repository, index, batch, leaving)
            del left[: len(batch)]
        except TargetFull:
            if len(batch) == 1:
                mib = needed_bytes[batch[0]] // 2**20 + 2
                _warn_of_rest(f"the target is full; free {mib} MiB on it first, to let a pack be rewritten")
                return
            batch_bytes = 0
        except TargetError as error:
            _warn_of_rest(error.message)
            return


def _next_batch(packs: list[str], needed_bytes: dict[str, int], batch_bytes: int) -> list[str]:
    """The fewest leading packs that have `batch_bytes` to copy, and at least one."""
    for count, size_bytes in enumerate(accumulate(needed_bytes[pack] for pack in packs), 1):
        if size_bytes >= batch_bytes:
            return packs[:count]
    return packs[:]


def _warn_of_rest(reason: str) -> None:
    logging.getLogger(WARNINGS).warning(
        "every retained backup is intact, but some unused data remains until the next prune: %s", reason
    )


def _rewrite(repository: Repository, index: ChunkIndex, batch: Sequence[str], leaving: set[str]) -> int:
    """A copy in a `leaving` pack does not count. That includes damaged packs, which a repair deletes."""

    def is_elsewhere(location: Location) -> bool:
        copies = (each for each in index.find(location.hash) if each.pack not in leaving)
        return any(content is not None for each in copies for _, content in repository.read_chunks([each]))

    writer = PackWriter(repository, index)
    emptied = []
    copied = set[bytes]()
    for pack in batch:
        wanted = [
            each for each in index.needed_in(pack) if each.hash not in copied and not is_elsewhere(each)
        ]
        for location, content in repository.read_chunks(wanted):
            if content is None:
                break
            writer.add(location.hash, content)
            copied.add(location.hash)
        else:
            emptied.append(pack)
    writer.flush()
    for pack in writer.written:
        if any(content is None for _, content in repository.read_chunks(index.in_pack(pack))):
            repository.target.delete(pack)  # Or the next prune would rely on its other chunks.
            raise DamagedBackup(f"the new {pack} reads back damaged, so the old ones stay; check the target")
    for pack in emptied:
        repository.target.delete(pack)
        index.forget(pack)
    return sum(index.packs[pack] for pack in emptied) - sum(writer.written.values())
