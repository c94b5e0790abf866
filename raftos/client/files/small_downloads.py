"""Downloads small files in batches. A file that a batch does not deliver is left to a download of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from raftos.client.core import Core
from raftos.client.files.download import Downloaded
from raftos.client.files.handles import placed
from raftos.errors import RaftosError
from raftos.rpc.chunks import GET_MANY, MAX_READ_FILES, GetMany, ReadFile
from raftos.state.domains.files import Attributes

BATCHES_IN_FLIGHT = 3

Item = tuple[str, Path]


async def download_small(
    core: Core, items: Sequence[Item], report: Callable[[int], None], *, preserve: bool
) -> dict[Item, Downloaded]:
    """Return the files that were written. `report` gets the size of each."""
    done: dict[Item, Downloaded] = {}
    starts, writing = iter(range(0, len(items), MAX_READ_FILES)), asyncio.Lock()
    has_ended = False

    def write(batch: Sequence[Item], found: dict[str, ReadFile]) -> None:
        for path, to in batch:
            if has_ended:
                return
            if (file := found.get(path)) and file.sha256 in {"", sha256(file.content).hexdigest()}:
                with suppress(OSError, RaftosError):
                    to.parent.mkdir(parents=True, exist_ok=True)
                    with placed(to, Attributes.from_headers(file.headers) if preserve else None) as local:
                        local.write(file.content)
                    done[path, to] = Downloaded(path, file.version, len(file.content), file.sha256)

    async def work() -> None:
        with suppress(RaftosError, UnicodeError):  # Such as from a member older than 0.5.
            for start in starts:
                batch = items[start : start + MAX_READ_FILES]
                response = await core.ask(GET_MANY, GetMany([path for path, _ in batch]))
                async with writing:  # More threads would only compete for the GIL.
                    await asyncio.to_thread(write, batch, {each.path: each for each in response.items})
                for item in filter(done.__contains__, batch):
                    report(done[item].size_bytes)

    workers = [asyncio.create_task(work()) for _ in range(BATCHES_IN_FLIGHT)]
    try:
        await asyncio.gather(*workers)
    finally:
        has_ended = True
        for worker in workers:
            worker.cancel()
    return done
