"""Serves `files.put_many`. The member hashes the contents, and no result reveals whether it had them."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from io import BytesIO

from raftos.errors import RaftosError
from raftos.files.upload import UploadRequest, Uploads
from raftos.member.member import Member
from raftos.rpc.base import Identity
from raftos.rpc.chunks import PutMany, SmallFile
from raftos.state.domains import files
from raftos.state.limits import check_count


async def put_many(
    member: Member, uploads: Uploads, request: PutMany, who: Identity, _deadline: float
) -> files.WrittenMany:
    """Store many small files concurrently, and return the outcome of each."""
    check_count("files", len(request.files), 1, files.MAX_BUNDLED)
    member.rate_limiter.charge(who, len(request.files) - 1)
    with suppress(RaftosError):  # Choose one group first: concurrent choices would split the bundle.
        files.check_file(request.files[0].path)
        await uploads.group_for(request.files[0].path)
    return files.WrittenMany(await asyncio.gather(*(_put(uploads, who, each) for each in request.files)))


async def _put(uploads: Uploads, who: Identity, file: SmallFile) -> files.Made:
    """Store one small file; return its version, or its error."""

    async def fill(buffer: memoryview) -> int:
        return content.readinto(buffer)

    content = BytesIO(file.content)
    upload = UploadRequest(
        path=file.path,
        size_bytes=len(file.content),
        sha256=file.sha256,
        expect_version=file.expect_version,
        headers=file.headers,
    )
    try:
        files.check_file(file.path)
        files.check_expected(file.expect_version)
        written, _ = await uploads.receive(who, upload, fill)
    except RaftosError as error:
        return files.Made(code=error.code, message=error.message)
    return files.Made(written.version)
