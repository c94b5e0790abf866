"""Serves `files.put_many`. The member hashes the contents, and no result reveals whether it had them."""

from __future__ import annotations

import asyncio
import hashlib
import posixpath
from contextlib import suppress
from io import BytesIO

from raftos.chunks.content import name_of
from raftos.client.files.bundler import BundleItem, Chunk
from raftos.errors import LimitReached, RaftosError
from raftos.files.upload import UploadRequest, Uploads, is_small
from raftos.member.member import Member
from raftos.rpc.base import Identity
from raftos.rpc.chunks import PutMany, SmallFile
from raftos.state.domains import files
from raftos.state.limits import check_count


async def put_many(
    member: Member, uploads: Uploads, request: PutMany, who: Identity, _deadline: float
) -> files.WrittenMany:
    """Store many small files, and return the outcome of each."""
    check_count("files", len(request.files), 1, files.MAX_BUNDLED)
    member.rate_limiter.charge(who, len(request.files) - 1)
    made = await _put_together(uploads, who, request.files)
    left = {place: file for place, file in enumerate(request.files) if place not in made}
    outcomes = await asyncio.gather(*(_put_alone(uploads, who, file) for file in left.values()))
    made.update(zip(left, outcomes, strict=True))
    return files.WrittenMany([made[place] for place in sorted(made)])


async def _put_together(uploads: Uploads, who: Identity, wanted: list[SmallFile]) -> dict[int, files.Made]:
    """Store the ordinary files without a task for each, and return their outcomes by position.

    It leaves out files that are invalid, empty or large, and those that find no group or exceed a quota.
    """
    items: dict[int, BundleItem] = {}
    for place, file in enumerate(wanted):
        with suppress(RaftosError):
            if item := _bundle_item(file):
                items[place] = item
    path_in = {posixpath.dirname(item.path): item.path for item in items.values()}
    try:
        groups = {folder: await uploads.group_for(path) for folder, path in path_in.items()}
    except RaftosError:
        return {}
    placed = [(item, groups[posixpath.dirname(item.path)]) for item in items.values()]
    made = {}
    for place, outcome in zip(items, await uploads.write_bundled(who, placed), strict=True):
        match outcome:
            case (version, _):
                made[place] = files.Made(version)
            case LimitReached():
                pass
            case RaftosError():
                made[place] = files.Made(code=outcome.code, message=outcome.message)
            case BaseException():
                raise outcome
    return made


def _bundle_item(file: SmallFile) -> BundleItem | None:
    """Validate a file for a bundle; None if its size or SHA-256 rules that out. Raises RaftosError."""
    if not is_small(len(file.content)):
        return None
    sha256 = hashlib.sha256(file.content).hexdigest()
    if file.sha256 not in {None, sha256}:
        return None
    files.check_file(file.path)
    files.check_expected(file.expect_version)
    files.check_headers(file.headers)
    chunk = Chunk(name_of(file.content), memoryview(file.content))
    return BundleItem(file.path, chunk, sha256, file.expect_version, file.headers)


async def _put_alone(uploads: Uploads, who: Identity, file: SmallFile) -> files.Made:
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
