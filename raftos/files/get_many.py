"""Serves `files.get_many`. Each file is authorized as a download is."""

from __future__ import annotations

from contextlib import suppress

from raftos.chunks.disk import SMALL_BYTES
from raftos.errors import RaftosError
from raftos.files.download import Downloads
from raftos.member.member import Member
from raftos.rpc.base import Identity
from raftos.rpc.chunks import MAX_READ_FILES, GetMany, ReadFile, ReadFiles
from raftos.state.domains import files
from raftos.state.limits import check_count


async def get_many(
    member: Member, downloads: Downloads, request: GetMany, who: Identity, deadline: float
) -> ReadFiles:
    check_count("paths", len(request.paths), 1, MAX_READ_FILES)
    member.rate_limiter.charge(who, len(request.paths) - 1)
    found = []
    for each in await member.query(who, list(map(files.Open, request.paths)), "linearizable", deadline):
        if isinstance(each, files.Opened) and each.size_bytes < SMALL_BYTES:
            with suppress(RaftosError):
                content = await downloads.read_small(each)
                found.append(ReadFile(each.path, each.version, each.sha256, each.headers, content))
    return ReadFiles(found)
