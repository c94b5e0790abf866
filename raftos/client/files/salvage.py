"""Recovery from lost file contents: resend them from a local copy, or drop the versions."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from itertools import compress
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from raftos.client.core import Core
from raftos.client.files.bundler import Chunk
from raftos.client.files.download import Download
from raftos.client.files.remote import RemoteFiles
from raftos.client.files.sender import Sender
from raftos.errors import Conflict, Denied, NotFound, Unavailable
from raftos.rpc.chunks import LACKING, FindLacking, LostVersion
from raftos.rpc.cluster import STATUS, ShowStatus
from raftos.state.domains.files import (
    MAX_CHUNKS,
    Drop,
    Open,
    Opened,
    Removed,
    Segment,
    SegmentChunks,
)

FILES_AT_ONCE = 1_000
CHUNKS_AT_ONCE = 16
DROPS_AT_ONCE = 100


class Extent(NamedTuple):
    """A chunk, and its position in a stored file."""

    path: str
    at: int
    size_bytes: int
    name: bytes
    group: int


async def may_lack_contents(core: Core) -> bool:
    """Whether a member knows of missing or damaged chunks, or the cluster is too old to say."""
    return (await core.ask(STATUS, ShowStatus())).bad_replicas != 0


async def resend(core: Core, sender: Sender, copies: Mapping[str, Path]) -> tuple[int, int]:
    """Send the chunks that stored files lack, from equal local files. Versions and metadata stay.

    Returns the number of files repaired and the bytes sent. Raises RaftosError, OSError.
    """
    paths = list(copies)
    repaired = set[str]()
    sent_bytes = 0
    for start in range(0, len(paths), FILES_AT_ONCE):
        lacking = [each async for each in lacking_extents(core, paths[start : start + FILES_AT_ONCE])]
        repaired.update(each.path for each in lacking)
        for at in range(0, len(lacking), CHUNKS_AT_ONCE):
            batch = lacking[at : at + CHUNKS_AT_ONCE]
            chunks = [await asyncio.to_thread(_read, copies[each.path], each) for each in batch]
            sent_bytes += await sender.send(chunks, [each.group for each in batch])
    return len(repaired), sent_bytes


async def has_contents(core: Core, path: str, file: Path) -> bool:
    """Compare a stored file that has no SHA-256 with a local file of the same size."""
    try:
        try:
            for extent in await _extents(core, path):
                await asyncio.to_thread(_read, file, extent)
        except Denied:  # A policy hides the hashes of chunks.
            stored = blake3()
            await Download(core, path, None, stored.update).run()
            return stored.digest() == (await asyncio.to_thread(blake3().update_mmap, file)).digest()
    except (Conflict, NotFound, OSError):
        return False
    return True


async def lacking_extents(core: Core, paths: Sequence[str]) -> AsyncIterator[Extent]:
    """Yield the chunks of these files that no majority of their replica nodes confirms."""

    async def extents_of(path: str) -> list[Extent]:
        try:
            return await _extents(core, path)
        except (NotFound, Conflict):  # Another client has just deleted the file, or made it a folder.
            return []

    groups: defaultdict[int, list[Extent]] = defaultdict(list)
    for extents in await asyncio.gather(*map(extents_of, paths)):
        for extent in extents:
            groups[extent.group].append(extent)
    for group, extents in groups.items():
        for at in range(0, len(extents), MAX_CHUNKS):
            batch = extents[at : at + MAX_CHUNKS]
            names = set((await core.ask(LACKING, FindLacking(group, [each.name for each in batch]))).hashes)
            for extent in batch:
                if extent.name in names:
                    yield extent


async def _extents(core: Core, path: str) -> list[Extent]:
    """Return the chunks of a stored file, in order and with their positions."""
    found: list[Extent] = []
    at = 0
    for piece in (await core.query(Open(path), Opened)).segments:
        segment = await core.query(Segment(piece.content, piece.number), SegmentChunks)
        for name, group, size_bytes in segment.chunks():
            found.append(Extent(path, at, size_bytes, name, group))
            at += size_bytes
    return found


def _read(file: Path, extent: Extent) -> Chunk:
    """Read a chunk from a local file. Raises Conflict if its hash differs from the stored one."""
    with file.open("rb") as opened:
        opened.seek(extent.at)
        content = opened.read(extent.size_bytes)
    if blake3(content).digest() != extent.name:
        raise Conflict(f"{extent.path!r} or its local copy changed during the sync; run it again")
    return Chunk(extent.name, memoryview(content))


async def drop_lost(core: Core, files: RemoteFiles) -> list[LostVersion]:
    """Delete the file versions whose contents are lost; implements `AsyncFiles.drop_lost`."""
    checked = await files.fsck()
    if checked.lost and checked.restoring:
        raise Unavailable("nothing was dropped: a restore is still sending contents; wait until it has ended")
    if checked.lost and checked.down:
        raise Unavailable(
            f"nothing was dropped: members that are down may have the contents ({', '.join(checked.down)}); "
            "start them with all disks mounted, or abandon them with `raftos node remove NAME --force`"
        )
    dropped: list[LostVersion] = []
    # Current versions come last: whatever history their files still have by then is readable.
    for is_current in (False, True):
        lost = [each for each in checked.lost if (each.state == "current") == is_current]
        for start in range(0, len(lost), DROPS_AT_ONCE):
            batch = lost[start : start + DROPS_AT_ONCE]
            done = await asyncio.gather(*(_drop(core, files, each) for each in batch))
            dropped += compress(batch, done)
    return dropped


async def _drop(core: Core, files: RemoteFiles, lost: LostVersion) -> bool:
    """Delete a lost version, unless it is current and its file has others. Return whether it did."""
    try:
        history = await files.log(lost.path) if lost.state == "current" else []
        if any(not kept.deleted and kept.version != lost.version for kept in history):
            return False
        await core.command(Drop(lost.path, lost.version, lost.file, lost.deletion), Removed)
    except (NotFound, Conflict):  # The version has expired or moved; the next check shows the rest.
        return False
    return True
