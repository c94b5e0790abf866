"""Finds the chunks that existing files have lost, and cuts them from the files' copies in a backup."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress

from raftos.chunks.content import name_of
from raftos.client.core import Core
from raftos.client.files.bundler import Chunk
from raftos.client.files.salvage import Extent, lacking_extents
from raftos.errors import NotFound
from raftos.rpc.chunks import REPLICAS, FindReplicas


async def lacking_by_file(core: Core, paths: Sequence[str]) -> dict[str, list[Extent]]:
    """Return each file's chunks that have too few replicas, in order. Raises Denied under a policy."""
    found: defaultdict[str, list[Extent]] = defaultdict(list)
    for extent in sorted([each async for each in lacking_extents(core, paths)]):
        found[extent.path].append(extent)
    return found


async def needs_backup(core: Core, path: str) -> bool:
    """Whether no member has a whole file. If one does, the others fetch it from there."""
    with suppress(NotFound):
        return not (await core.ask(REPLICAS, FindReplicas(path))).replicas
    return False


def cut(source: Iterator[Chunk], extents: Sequence[Extent]) -> Iterator[Chunk]:
    """Yield the chunks at these ordered positions of a file, except those whose hashes differ.

    The source's chunks can have other boundaries, if the file was uploaded again since the backup.
    """
    window = b""
    end = 0
    for extent in extents:
        while end < extent.at + extent.size_bytes and (chunk := next(source, None)):
            window = window[-extent.size_bytes :] + chunk.data
            end += len(chunk.data)
        start = len(window) - (end - extent.at)
        content = window[start : start + extent.size_bytes]
        if name_of(content) == extent.name:
            yield Chunk(extent.name, memoryview(content))
