"""Downloads small files in batches. A file that a batch does not deliver is left to a download of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from raftos.client.bulk_rpc import call_with_failover
from raftos.client.core import Core
from raftos.client.files.download import Downloaded, Progress
from raftos.client.files.staging import Staging
from raftos.errors import Conflict, RaftosError, Unavailable
from raftos.rpc.chunks import GET_MANY, MAX_READ_FILES, GetMany, ReadFile
from raftos.state.domains.files import Attributes

BATCHES_IN_FLIGHT = 3
FILES_PER_SYNC = 240

Item = tuple[str, Path]


def summing(progress: Progress | None) -> Callable[[int], None]:
    """Return a `report` that passes the total so far to `progress`."""
    done_bytes = 0

    def report(size_bytes: int) -> None:
        nonlocal done_bytes
        if progress:
            done_bytes += size_bytes
            progress(done_bytes, 0)

    return report


async def download_small(
    core: Core,
    items: Sequence[Item],
    report: Callable[[int], None],
    *,
    preserve: bool,
    new_staging: Callable[[], Staging] = Staging,
) -> dict[Item, Downloaded]:
    """Download small files in batches, and return those written. `report` gets the size of each."""
    done: dict[Item, Downloaded] = {}
    starts = iter(range(0, len(items), MAX_READ_FILES))
    writing = asyncio.Lock()
    has_ended = False

    def write(staging: Staging, batch: Sequence[Item], found: dict[str, ReadFile]) -> dict[Item, Downloaded]:
        """Stage the received files of a batch, and return those that succeeded."""
        written = {}
        for path, to in batch:
            if (file := found.get(path)) and _stage(staging, file, to, preserve=preserve):
                written[path, to] = Downloaded(path, file.version, len(file.content), file.sha256)
            if has_ended:
                staging.close()
                break
        return written

    async def commit(staging: Staging, written: dict[Item, Downloaded]) -> None:
        """Put the staged files in place, and report them as done."""
        with suppress(OSError, Conflict):
            await asyncio.to_thread(staging.commit)
        done.update({item: each for item, each in written.items() if item[1] in staging.committed})
        for item in filter(done.__contains__, written):
            report(done[item].size_bytes)

    async def work(staging: Staging) -> None:
        """Download and stage batches until none is left, committing them at intervals."""
        written: dict[Item, Downloaded] = {}
        with suppress(RaftosError, UnicodeError):  # The caller downloads the rest one by one.
            for start in starts:
                batch = items[start : start + MAX_READ_FILES]
                response = await call_with_failover(core, GET_MANY, GetMany([path for path, _ in batch]))
                found = {each.path: each for each in response.items}
                async with writing:  # More threads would only compete for the GIL.
                    written |= await asyncio.to_thread(write, staging, batch, found)
                if len(written) >= FILES_PER_SYNC:
                    await commit(staging, written)
                    written = {}
        await commit(staging, written)

    workers = {
        asyncio.create_task(work(each)): each for each in [new_staging() for _ in range(BATCHES_IN_FLIGHT)]
    }
    try:
        await asyncio.gather(*workers)
    finally:
        has_ended = True
        for worker, staging in workers.items():
            worker.cancel()
            staging.close()
    return done


async def read_small(core: Core, paths: Sequence[str]) -> list[ReadFile]:
    """Read small files into memory in batches, and return those that arrive intact. Raises Unavailable."""
    found: list[ReadFile] = []
    for start in range(0, len(paths), MAX_READ_FILES):
        request = GetMany(list(paths[start : start + MAX_READ_FILES]))
        try:
            found += (await call_with_failover(core, GET_MANY, request)).items
        except Unavailable:
            raise  # Each further batch would wait for the timeout too.
        except (RaftosError, UnicodeError):
            continue  # A download of its own gives each file's error.
    return list(filter(_is_intact, found))


def _is_intact(file: ReadFile) -> bool:
    return file.sha256 in {"", sha256(file.content).hexdigest()}


def _stage(staging: Staging, file: ReadFile, to: Path, *, preserve: bool) -> bool:
    """Write a received file to its temporary file. Return False if it is damaged or that fails."""
    if _is_intact(file):
        with suppress(OSError, RaftosError):
            to.parent.mkdir(parents=True, exist_ok=True)
            with staging.open(to, Attributes.from_headers(file.headers) if preserve else None) as local:
                local.write(file.content)
            return True
    return False
