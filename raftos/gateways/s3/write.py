"""S3 writes: put, copy and delete.

A condition is judged before the body is read, and again when the object is made: that one counts, as the
cluster agrees on it. So of all who put a key with `If-None-Match: *` exactly one succeeds. An ETag is
compared after the body too: what was deleted and made anew meanwhile may have the same version number.
"""

from __future__ import annotations

import asyncio
import hashlib
import time

from raftos.api.http.responses import Response
from raftos.errors import Conflict, NotFound, RaftosError
from raftos.files.upload import Stored, is_short
from raftos.gateways.s3.bodies import Body
from raftos.gateways.s3.call import Call, document, etag_of, lines, names, path_of
from raftos.gateways.s3.errors import S3Error, not_there, precondition, s3_error
from raftos.gateways.s3.get import EMPTY_MD5, check_conditions
from raftos.gateways.s3.listing import moment
from raftos.gateways.s3.sigv4 import decoded
from raftos.gateways.s3.stream_copy import pour
from raftos.gateways.s3.xml import Document, Element, Malformed
from raftos.rpc.base import MEMBER
from raftos.state.domains import files

MOST_DELETED = 1_000
COPY_TRIES = 5


async def put(call: Call) -> Response:
    """PutObject."""
    call.allow("files.commit")
    call.refuse_what_is_not_there()
    await call.require_bucket()
    if call.key.endswith("/"):
        return await _make_folder(call)
    files.check_path(call.path, "key")
    expected = await expected_version(call)
    body = Body(call.request, call.claim, call.signing_key, call.files.store.run)
    try:
        await (_put_short if is_short(body.size_bytes) else _put_long)(call, body, expected)
    except Conflict as error:
        raise lost(error, with_condition=expected is not None) from None
    return Response(200, b"", headers=lines({"ETag": f'"{body.etag}"', **body.checksum}))


async def _put_short(call: Call, body: Body, expected: int | None) -> None:
    uploads, described = call.files.uploads, call.described()
    assert body.size_bytes is not None
    async with uploads.reading(body.size_bytes, body.fill) as content:
        body.look(content)
        sha256 = hashlib.sha256(content).hexdigest()
        body.check(Stored(b"", len(content), sha256, 0))
        headers = {**described, "etag": body.etag, **body.checksum}
        expected = expected and await expected_version(call)
        await uploads.write_short(call.who, call.path, content, sha256, expected, headers)


async def _put_long(call: Call, body: Body, expected: int | None) -> None:
    described = call.described()

    async def end(stored: Stored) -> files.Written:
        body.check(stored)
        headers = {**described, "etag": body.etag, **body.checksum}
        now = expected and await expected_version(call)
        command = files.Commit(
            stored.upload, call.path, stored.size_bytes, stored.sha256, now, headers=headers
        )
        return await call.do(command, files.Written)

    await call.files.uploads.take_in(call.path, body.size_bytes, body.fill, end, body.look)


def lost(error: Conflict, *, with_condition: bool) -> S3Error:
    """The reason why an object was not made, after all was stored."""
    if with_condition:
        return precondition(error.message)
    return s3_error(error)


async def _make_folder(call: Call) -> Response:
    """A key that ends in `/`, as many programs put them to have empty folders."""
    if call.header("if-match") or call.header("if-none-match"):
        raise not_there("conditional writes are not supported for folders")
    body = Body(call.request, call.claim, call.signing_key, call.files.store.run)
    if await body.fill(memoryview(bytearray(1))):
        raise S3Error("InvalidArgument", "a key that ends in `/` is a folder, and must have an empty body")
    await call.do(files.Mkdir(call.path.removesuffix("/")), files.Status)
    return Response(200, b"", headers=lines({"ETag": f'"{EMPTY_MD5}"'}))


async def expected_version(call: Call) -> int | None:
    """The version an object has to have for a change, by its conditions. Raises S3Error."""
    wanted, unwanted = call.header("if-match"), call.header("if-none-match")
    if wanted is None and unwanted is None:
        return None
    try:
        opened = await call.open()
    except S3Error as error:
        if error.s3_code != "NoSuchKey" or wanted is not None:
            raise
        return 0
    etag = etag_of(opened.headers, opened.sha256)
    if wanted is not None and not names(wanted, etag):
        raise precondition(f"the object has the ETag {etag} now")
    if unwanted is not None and names(unwanted, etag):
        raise precondition("the object exists already")
    return opened.version


# Copies


async def source_of(call: Call) -> files.Opened:
    """The object that is to be copied, if its conditions hold. Raises S3Error."""
    text, _, version = (call.request.header(b"x-amz-copy-source") or "").partition("?versionId=")
    bucket, _, key = decoded(text).removeprefix("/").partition("/")
    if not bucket or not key:
        raise S3Error("InvalidArgument", "x-amz-copy-source must be BUCKET/KEY")
    if version not in {"", "null"}:
        raise S3Error("NoSuchVersion", "only the object version `null` is supported", 404)
    opened = await call.open(bucket, key)
    if not check_conditions(
        call, etag_of(opened.headers, opened.sha256), opened.modified_ms, "x-amz-copy-source-"
    ):
        raise precondition(
            "the copy source matches the excluded ETag, or was not modified after the given time"
        )
    return opened


async def copy(call: Call) -> Response:
    """CopyObject."""
    call.allow("files.copy")
    call.refuse_what_is_not_there()
    await call.require_bucket()
    files.check_path(call.path, "key")
    replaces = (call.header("x-amz-metadata-directive") or "COPY").upper() == "REPLACE"
    expected = await expected_version(call)
    for turn in range(COPY_TRIES):
        source = await source_of(call)
        if source.path == call.path and not replaces:
            raise S3Error("InvalidRequest", "copying an object to itself requires new metadata")
        etag = etag_of(source.headers, source.sha256)
        kept = {name: value for name, value in source.headers.items() if name in {"etag", "parts"}}
        kept |= {name: value for name, value in source.headers.items() if name.startswith("x-amz-checksum-")}
        headers = {**call.described(), **kept} if replaces else None
        try:
            await _copy(call, source, expected, headers)
        except NotFound:
            if turn + 1 == COPY_TRIES:
                raise
            continue  # It was replaced meanwhile.
        except Conflict as error:
            raise lost(error, with_condition=expected is not None) from None
        break
    return document(
        "CopyObjectResult", [("LastModified", moment(int(time.time() * 1000))), ("ETag", f'"{etag}"')]
    )


async def _copy(
    call: Call, source: files.Opened, expected: int | None, headers: dict[str, str] | None
) -> files.Written:
    """No bytes move, unless the folder of the copy keeps them on more members."""
    policy = await call.files.groups.ask(files.Policy(call.path))
    if files.copies_of(source.group) >= policy.copies:
        command = files.Copy(source.path, call.path, source.version, expected, headers=headers)
        return await call.do(command, files.Written)
    kept = source.headers if headers is None else headers
    kept = {name: value for name, value in kept.items() if name != "parts"}  # It is one piece now.

    async def end(stored: Stored) -> files.Written:
        command = files.Commit(
            stored.upload, call.path, stored.size_bytes, stored.sha256, expected, headers=kept
        )
        return await call.do(command, files.Written)

    return await pour(call, source, 0, source.size_bytes, end)


# Deletions


async def delete(call: Call) -> Response:
    """DeleteObject: fine as well if there is none."""
    call.refuse_what_is_not_there()
    if call.parameters.get("versionId", "null") != "null":
        raise S3Error("NoSuchVersion", "only the object version `null` is supported", 404)
    await call.require_bucket()
    expected = await expected_version(call)
    try:
        await _delete(call, call.key, expected)
    except Conflict as error:
        raise lost(error, with_condition=expected is not None) from None
    await _keep_bucket(call)
    return Response(204, b"")


async def _delete(call: Call, key: str, expected: int | None = None) -> None:
    path = path_of(call.bucket, key)
    try:
        if key.endswith("/"):
            await call.do(files.Loosen(path.removesuffix("/")), files.Loosened)
        else:
            await call.do(files.Remove(path, expect_version=expected, only_file=True), files.Removed)
    except NotFound:
        pass


async def _keep_bucket(call: Call) -> None:
    """Make the bucket again if it went with its last object, as folders do that came with a file."""
    folder = path_of(call.bucket, "")
    try:
        await call.ask(files.Stat(folder))
    except NotFound:
        # The caller's grant may cover only a part of the bucket.
        await call.files.uploads.submit(MEMBER, files.Mkdir(folder), files.Status)


async def delete_many(call: Call) -> Response:
    """DeleteObjects."""
    call.allow("files.remove")
    try:
        wanted = Document(call.request.body, "Delete")
    except Malformed as error:
        raise S3Error("MalformedXML", f"invalid list of objects: {error}") from None
    if not 0 < len(wanted.items) <= MOST_DELETED or not all(item.get("Key") for item in wanted.items):
        raise S3Error("MalformedXML", f"name 1 to {MOST_DELETED} objects")
    await call.require_bucket()
    outcomes = await asyncio.gather(*(_delete_item(call, item) for item in wanted.items))
    await _keep_bucket(call)
    is_quiet = wanted.fields.get("Quiet", "").lower() == "true"
    return document("DeleteResult", [each for each in outcomes if each[0] == "Error" or not is_quiet])


async def _delete_item(call: Call, item: dict[str, str]) -> Element:
    named: list[Element] = [(name, item[name]) for name in ("Key", "VersionId") if name in item]
    try:
        if item.get("VersionId", "null") != "null":
            raise S3Error("NoSuchVersion", "only the object version `null` is supported", 404)
        if item.keys() - {"Key", "VersionId"}:
            raise S3Error("NotImplemented", "conditional deletes must be sent individually", 501)
        await _delete(call, item["Key"])
    except RaftosError as error:
        found = s3_error(error)
        return "Error", [*named, ("Code", found.s3_code), ("Message", found.message)]
    return "Deleted", named
