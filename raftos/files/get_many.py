"""Serves `files.get_many`. Each file is authorized as a download is."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from raftos.chunks.disk import SMALL_BYTES
from raftos.errors import RaftosError
from raftos.files.download import Downloads
from raftos.member.member import Member
from raftos.rpc.base import Identity
from raftos.rpc.chunks import MAX_READ_FILES, GetMany, ReadFile, ReadFiles
from raftos.state.domains import files
from raftos.state.limits import check_count

CONCURRENT_READS = 4


async def get_many(
    member: Member, downloads: Downloads, request: GetMany, who: Identity, deadline: float
) -> ReadFiles:
    """Read many small files. One that is large, missing, denied or too slow to read is omitted."""
    check_count("paths", len(request.paths), 1, MAX_READ_FILES)
    found: list[ReadFile] = []

    async def read(file: files.Opened) -> None:
        with suppress(RaftosError, TimeoutError):
            if (content := downloads.peek(file)) is None:
                async with slots, asyncio.timeout(until_s - time.monotonic()):
                    content = await downloads.read_small(file)
            found.append(ReadFile(file.path, file.version, file.sha256, file.headers, content))

    opened = await member.query(who, list(map(files.Open, request.paths)), "linearizable", deadline)
    small = [each for each in opened if isinstance(each, files.Opened) and each.size_bytes < SMALL_BYTES]
    member.rate_limiter.charge(who, max(0, len(small) - 1))
    slots = asyncio.Semaphore(CONCURRENT_READS)
    until_s = (time.monotonic() + deadline) / 2
    await asyncio.gather(*map(read, small))
    return ReadFiles(found)
