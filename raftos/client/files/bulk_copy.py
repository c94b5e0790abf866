"""Copies many files concurrently for fsspec, whose own `put`, `get` and `cat` take one at a time.

Only the plain cases are copied here. Large files, links, downloads onto existing files and whatever fails are
left to fsspec, so that its results, progress reports and errors stay the same.
"""

from __future__ import annotations

import asyncio
import os
import posixpath
import stat
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from itertools import repeat
from pathlib import Path, PurePath
from typing import Any, NamedTuple, TypeVar

from raftos.client.blocking import blocking
from raftos.client.files import AsyncFiles, BlockingFiles
from raftos.client.files.batch_transfers import READ_AT_ONCE
from raftos.client.files.small_downloads import download_small, read_small, summing
from raftos.client.files.trees import batches, is_filtered
from raftos.client.files.upload import INLINE_BYTES
from raftos.errors import NotFound, RaftosError, Unavailable
from raftos.state.domains.files import CHUNK_BYTES, is_link

BATCH_FILES = 1_000
"""The files that are inspected concurrently."""
BATCH_BYTES = 64 << 20
"""Bounds the time between two progress reports."""

Item = TypeVar("Item")


class Pair(NamedTuple):
    """A local path, and a stored one."""

    local: Path
    remote: str


class _File(NamedTuple):
    pair: Pair
    size_bytes: int


Outcome = int | Unavailable | None
"""The bytes copied; an error that another attempt would only delay; or None if the caller must copy it."""


def put_all(files: BlockingFiles, pairs: Sequence[Pair]) -> Iterator[Outcome]:
    """Upload files in batches, and yield an outcome for each pair. Raises Unavailable."""
    if not _keeps_nesting({PurePath(pair.remote): pair.local for pair in pairs}):
        return repeat(None, len(pairs))
    return _copy_all(files, pairs, _prepare_uploads, _upload)


def get_all(files: BlockingFiles, pairs: Sequence[Pair]) -> Iterator[Outcome]:
    """Download files in batches, and yield an outcome for each pair. Raises Unavailable."""
    sources = {PurePath(os.path.realpath(pair.local)): PurePath(pair.remote) for pair in pairs}
    if len(sources) < len(pairs):  # Links lead to one file, so the order of the copies matters.
        return repeat(None, len(pairs))
    if not _keeps_nesting(sources):
        return repeat(None, len(pairs))
    return _copy_all(files, pairs, _prepare_downloads, _download)


def read_all(files: BlockingFiles, paths: Sequence[str]) -> dict[str, bytes]:
    """Return the contents of those paths that are small, plain files. Raises Unavailable."""
    return blocking(_read)(files, paths)


def find_filtered(files: BlockingFiles, paths: Sequence[str]) -> str | None:
    """Return the first path that is a folder of which the caller may read only a part."""
    return blocking(_find_filtered)(files, paths)


async def _find_filtered(files: AsyncFiles, paths: Sequence[str]) -> str | None:
    core = files._core  # noqa: SLF001
    # Grants that filter a folder also filter those above it, so one request is usually enough.
    if not paths or not await is_filtered(core, posixpath.commonpath(paths)):
        return None
    for path in paths:
        if await is_filtered(core, path):
            return path
    return None


async def _read(files: AsyncFiles, paths: Sequence[str]) -> dict[str, bytes]:
    found = await read_small(files._core, paths)  # noqa: SLF001
    return {file.path: file.content for file in found if not is_link(file.headers, len(file.content))}


def _keeps_nesting(sources: dict[PurePath, PurePath]) -> bool:
    """Whether a target lies inside another only if their sources do. If not, the copies' order matters."""
    return all(
        source.is_relative_to(sources[outer])
        for target, source in sources.items()
        for outer in target.parents
        if outer in sources
    )


def _copy_all(
    files: BlockingFiles,
    pairs: Sequence[Pair],
    prepare: Callable[[AsyncFiles, Sequence[Pair]], Coroutine[Any, Any, list[_File]]],
    copy: Callable[[AsyncFiles, Sequence[_File]], Coroutine[Any, Any, dict[_File, Outcome]]],
) -> Iterator[Outcome]:
    for batch in batches(list(pairs), BATCH_FILES):
        plain = blocking(prepare)(files, batch)
        groups = {file.pair: group for group in _groups(plain) for file in group}
        outcomes: dict[Pair, Outcome] = {}
        for pair in batch:
            if pair in groups and pair not in outcomes:
                copied = blocking(copy)(files, groups[pair])
                outcomes = {file.pair: copied.get(file) for file in groups[pair]}
            yield outcomes.get(pair)


def _groups(plain: Sequence[_File]) -> Iterator[list[_File]]:
    """Split files into consecutive groups of about BATCH_BYTES."""
    group: list[_File] = []
    size_bytes = 0
    for file in plain:
        group.append(file)
        size_bytes += file.size_bytes
        if size_bytes >= BATCH_BYTES:
            yield group
            group = []
            size_bytes = 0
    yield group


async def _prepare_uploads(files: AsyncFiles, pairs: Sequence[Pair]) -> list[_File]:
    """Create the folders, and return the plain files. A folder that only its files create would not last."""

    async def create(folder: str) -> int | None:
        try:
            status = await files.status(folder)
        except NotFound:
            status = await files.mkdir(folder)
        return 0 if status.kind == "folder" else None

    plain = []
    folders = []
    for pair in pairs:
        with suppress(OSError):
            status = pair.local.stat()
            if stat.S_ISDIR(status.st_mode):
                folders.append(pair.remote)
            elif stat.S_ISREG(status.st_mode) and status.st_size <= CHUNK_BYTES:
                folders.append(posixpath.dirname(pair.remote))
                plain.append(_File(pair, status.st_size))
    created = _raise_outage(await _run_all(list(dict.fromkeys(folders)), create, BATCH_FILES))
    return [file for file in plain if posixpath.dirname(file.pair.remote) in created]


async def _upload(files: AsyncFiles, plain: Sequence[_File]) -> dict[_File, Outcome]:
    async def put(file: _File) -> int:
        return (await files.put(file.pair.remote, file.pair.local)).size_bytes

    small = [file for file in plain if file.size_bytes <= INLINE_BYTES]
    others = [file for file in plain if file.size_bytes > INLINE_BYTES]
    return await _run_all(small, put, BATCH_FILES) | await _run_all(others, put, READ_AT_ONCE)


async def _prepare_downloads(files: AsyncFiles, pairs: Sequence[Pair]) -> list[_File]:
    """Return the plain files that do not exist locally."""

    async def measure(pair: Pair) -> int | None:
        opened = await files.open(pair.remote).opened()
        is_plain = opened.size_bytes <= CHUNK_BYTES and not is_link(opened.headers, opened.size_bytes)
        return opened.size_bytes if is_plain else None

    # fsspec writes into an existing file. A rename would detach it from its owner, locks and open writers.
    missing = [pair for pair in pairs if _is_missing(pair.local)]
    sizes = _raise_outage(await _run_all(missing, measure, BATCH_FILES))
    return [_File(pair, size_bytes) for pair, size_bytes in sizes.items()]


def _is_missing(local: Path) -> bool:
    """Whether nothing exists at a path, not even a broken link."""
    try:
        local.lstat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


async def _download(files: AsyncFiles, plain: Sequence[_File]) -> dict[_File, Outcome]:
    async def get(file: _File) -> int:
        local, remote = file.pair
        if downloaded := small.get((remote, local)):
            return downloaded.size_bytes
        local.parent.mkdir(parents=True, exist_ok=True)
        return (await files.get(remote, local)).size_bytes

    items = [(file.pair.remote, file.pair.local) for file in plain]
    small = await download_small(files._core, items, summing(None), preserve=False)  # noqa: SLF001
    return await _run_all(plain, get, READ_AT_ONCE)


async def _run_all(
    items: Sequence[Item], work: Callable[[Item], Awaitable[int | None]], at_once: int
) -> dict[Item, Outcome]:
    """Work on items concurrently. Start none after an outage, because each would wait for the timeout."""
    outcomes: dict[Item, Outcome] = dict.fromkeys(items)
    waiting = iter(items)
    has_outage = False

    async def worker() -> None:
        nonlocal has_outage
        for item in waiting:
            if has_outage:
                return
            try:
                outcomes[item] = await work(item)
            except Unavailable as error:
                outcomes[item] = error
                has_outage = True
            except (RaftosError, OSError):
                outcomes[item] = None  # fsspec tries again, and raises its own error.

    await asyncio.gather(*(worker() for _ in range(min(at_once, len(items)))))
    return outcomes


def _raise_outage(outcomes: dict[Item, Outcome]) -> dict[Item, int]:
    """Return the outcomes that are sizes. Raises Unavailable."""
    for outcome in outcomes.values():
        if isinstance(outcome, Unavailable):
            raise outcome
    return {item: outcome for item, outcome in outcomes.items() if isinstance(outcome, int)}
