"""Snapshots of the replicated state, without file contents."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

import msgspec

from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.client.http.pool import Pool, Request
from raftos.client.http.streaming import Stream
from raftos.client.transfer.atomic_file import begun, part_of, place_of, put_in_place, sync, sync_folder
from raftos.errors import InvalidInput, RaftosError, Unavailable

PREPARE_S = 60.0
"""How long a member may take to make the file before it sends the first byte."""
PATIENCE_S = 15.0

Progress = Callable[[int, int], None]
"""Called with the bytes written so far and those of the whole file."""
Check = Callable[[Path], None]
"""Called with the file that has come, on a thread; raises what is wrong with it."""


class Saved(msgspec.Struct, frozen=True):
    """A snapshot that was saved: the last log index in it, its size, and the member it came from."""

    index: int
    size_bytes: int
    endpoint: str


class AsyncSnapshot:
    """`client.snapshot`: the whole state as one file."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def save(
        self,
        file: str | Path | BinaryIO,
        *,
        stale: bool = False,
        progress: Progress | None = None,
        check: Check | None = None,
    ) -> Saved:
        """Save the replicated state as of the call. File contents are not included: see `client.backup`.

        A path is written as FILE.part and renamed atomically. `check` is called with the temporary file
        first; if it raises, FILE is unchanged. Symbolic links are followed. A file object is not checked, and
        must be seekable because a failed download restarts on another member. `stale` saves one member's
        local state and works without a leader. Raises InvalidInput (FILE is not a regular file), Conflict
        (another save to it is in progress), NoQuorum, NotReady, LimitReached, Unreachable, OSError, and any
        error from `check`.
        """
        if not isinstance(file, str | Path):
            if check is not None:
                raise InvalidInput("`check` needs a path, not a file object; check the file yourself")
            return await self._save(file, stale=stale, progress=progress)
        target = place_of(Path(file))
        with begun(target) as opened:
            saved = await self._save(opened, stale=stale, progress=progress)
            await asyncio.to_thread(sync, opened, target)
            if check is not None:
                await asyncio.to_thread(check, part_of(target))
            put_in_place(opened, target)  # Not on a thread: that might do it after this call was cancelled.
        await asyncio.to_thread(sync_folder, target)
        return saved

    async def _save(self, file: BinaryIO, *, stale: bool, progress: Progress | None) -> Saved:
        pool = self._core.open_pool()
        last: RaftosError | None = None
        for _ in range(len(pool) + 1):
            # The member that answers this comes first; so nobody waits long for one that does not.
            await self._core.request(Request("GET", "/livez" if stale else "/readyz"), bytes)
            try:
                return await _save_once(pool, file, stale=stale, progress=progress)
            except Unavailable as error:
                last = error
        assert last is not None
        raise last


async def _save_once(pool: Pool, file: BinaryIO, *, stale: bool, progress: Progress | None) -> Saved:
    """One attempt at one member, from the beginning of the file."""
    endpoint = pool.pick()
    path = "/v1/snapshot?consistency=" + ("stale" if stale else "linearizable")
    try:
        stream = await pool.stream(endpoint, path, PREPARE_S)
        try:
            index, size_bytes = _told(stream)
            await _copy(stream, file, size_bytes, progress or _nobody)
        finally:
            await stream.close()
    except RaftosError as error:
        pool.learn(endpoint, error)
        raise
    return Saved(index, size_bytes, endpoint.address.url)


def _told(stream: Stream) -> tuple[int, int]:
    return int(stream.header(b"raftos-snapshot-index") or 0), int(stream.header(b"content-length") or 0)


async def _copy(stream: Stream, file: BinaryIO, size_bytes: int, progress: Progress) -> None:
    file.seek(0)
    file.truncate()
    written = 0
    progress(written, size_bytes)
    while piece := await stream.read(PATIENCE_S):
        await asyncio.to_thread(file.write, piece)
        written += len(piece)
        progress(written, size_bytes)


def _nobody(_written: int, _whole: int) -> None:
    """Nobody wants to know."""


class BlockingSnapshot(Blocking):
    """`client.snapshot`: the whole state as one file."""

    save = blocking(AsyncSnapshot.save)
