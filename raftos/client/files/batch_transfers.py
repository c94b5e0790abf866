"""Transfers many files concurrently, in bounded memory. Each gets a result or an error that names it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import TypeVar

from raftos.client.core import Core
from raftos.client.files.download import Download, Downloaded
from raftos.client.files.small_downloads import download_small, summing
from raftos.client.files.staging import Staging
from raftos.client.files.upload import INLINE_BYTES, Progress, Uploaded
from raftos.errors import RaftosError, error_for
from raftos.state.domains.files import CHUNK_BYTES, Attributes, Open, Opened

AT_ONCE = ((INLINE_BYTES, 1_000), (CHUNK_BYTES, 12), (1 << 62, 2))
"""Upload concurrency by file size, as (maximum bytes, files in flight). The total is about 100 MiB of
memory, or 200 MiB if the members are distant.
"""
READ_AT_ONCE = 12
"""The maximum number of concurrent downloads; each holds up to two chunks in memory."""

Place = TypeVar("Place")
Transferred = TypeVar("Transferred", Uploaded, Downloaded)


async def upload_many(
    items: Iterable[tuple[str, Place]],
    put: Callable[[str, Place], Awaitable[Uploaded]],
    size_of: Callable[[Place], int],
    progress: Progress | None,
) -> list[Uploaded | RaftosError]:
    """Call `put` for each stored path and its content."""
    limits = [(max_bytes, asyncio.Semaphore(count)) for max_bytes, count in AT_ONCE]

    async def limited(path: str, content: Place) -> Uploaded:
        size_bytes = size_of(content)
        async with next(semaphore for max_bytes, semaphore in limits if size_bytes <= max_bytes):
            return await put(path, content)

    return await _transfer_all(items, limited, summing(progress))


async def download_file(
    core: Core,
    path: str,
    to: Path,
    staging: Staging,
    *,
    version: int | None,
    preserve: bool,
    stale: bool,
    progress: Progress | None = None,
) -> Downloaded:
    """Download one file through `staging`, and close that; implements `AsyncFiles.get` for a local path."""
    attributes = None
    if preserve:
        opened = await core.query(Open(path, version), Opened, stale=stale)
        version = opened.version
        attributes = Attributes.from_headers(opened.headers)
    with closing(staging):
        with staging.open(to, attributes) as file:
            done = await Download(core, path, version, file.write, progress, stale=stale).run()
        await asyncio.to_thread(staging.commit)
    return done


async def download_many(
    core: Core,
    items: Iterable[tuple[str, Path]],
    progress: Progress | None,
    *,
    preserve: bool,
    version: int | None = None,
    stale: bool = False,
    new_staging: Callable[[], Staging] = Staging,
) -> list[Downloaded | RaftosError]:
    """Download files to local paths; implements `AsyncFiles.get_many`."""
    semaphore = asyncio.Semaphore(READ_AT_ONCE)

    async def get(path: str, to: Path) -> Downloaded:
        async with semaphore:
            to.parent.mkdir(parents=True, exist_ok=True)
            return await download_file(
                core, path, Path(to), new_staging(), version=version, preserve=preserve, stale=stale
            )

    pairs = [(path, to) for path, to in items]
    report = summing(progress)
    small = {}
    if version is None and len(pairs) > 1 and not stale:
        small = await download_small(core, pairs, report, preserve=preserve, new_staging=new_staging)
    rest = iter(await _transfer_all([each for each in pairs if each not in small], get, report))
    return [small.get(each) or next(rest) for each in pairs]


async def _transfer_all(
    items: Iterable[tuple[str, Place]],
    move: Callable[[str, Place], Awaitable[Transferred]],
    report: Callable[[int], None],
) -> list[Transferred | RaftosError]:
    """Transfer files concurrently. Returns a result for each, or an error that names its path."""

    async def one(path: str, place: Place) -> Transferred | RaftosError:
        """Transfer one file, and return its result or an error that names its path."""
        try:
            moved = await move(path, place)
        except RaftosError as error:
            return error_for(error.code, f"{path!r}: {error.message}", error.leader)
        except OSError as error:
            return RaftosError(f"{error.strerror or error}: {error.filename or path}")
        report(moved.size_bytes)
        return moved

    return await asyncio.gather(*(one(path, place) for path, place in items))
