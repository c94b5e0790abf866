"""S3 multipart uploads. Each part is stored as its own upload, and completion moves no bytes.

Upload ids are hexadecimal. The finished object records its upload id, so a client that lost the response can
retry the completion and get the same result.
"""

from __future__ import annotations

import hashlib
import os
import re
import time
from collections.abc import Mapping

from raftos.api.http.responses import Response
from raftos.errors import Conflict, NotFound
from raftos.files.upload import Stored
from raftos.gateways.s3 import checksums
from raftos.gateways.s3.bodies import Body, require_length
from raftos.gateways.s3.call import Call, document, header_lines
from raftos.gateways.s3.errors import S3Error
from raftos.gateways.s3.listing import moment, number_in, owner
from raftos.gateways.s3.preconditions import Preconditions
from raftos.gateways.s3.stream_copy import copy_range
from raftos.gateways.s3.write import source_of
from raftos.gateways.s3.xml import Document, Element, Malformed
from raftos.state.command import MAX_ROWS
from raftos.state.domains import files

MIN_PART_BYTES = 5 * 1024 * 1024
"""Minimum size of every part except the last."""


async def create(call: Call) -> Response:
    """CreateMultipartUpload."""
    call.allow("files.begin")
    call.require_standard_class()
    await call.require_bucket()
    files.check_path(call.path, "key")
    checksum_options = checksums.multipart_options(
        {name: call.header(name) or "" for name in _CHECKSUM_OPTIONS if call.header(name)}
    )
    # Start the id with a timestamp: uploads are listed in id order, and S3 lists the oldest first.
    began = (time.time_ns() // 1000).to_bytes(7, "big")
    upload = began + os.urandom(files.UPLOAD_BYTES - len(began))
    await call.commit(
        files.Begin(upload, call.path, {**call.stored_headers(), **checksum_options}), files.BegunFile
    )
    named: list[Element] = [("Bucket", call.bucket), ("Key", call.key), ("UploadId", upload.hex())]
    return document("InitiateMultipartUploadResult", named, header_lines(checksum_options))


_CHECKSUM_OPTIONS = (checksums.ALGORITHM, checksums.TYPE)


def _no_such_upload() -> S3Error:
    return S3Error(
        "NoSuchUpload", "there is no such upload; it was completed, aborted, or is a week old", 404
    )


async def _find_upload(call: Call) -> files.BegunFile:
    """Look up the multipart upload that the request names. Raises S3Error."""
    try:
        upload = bytes.fromhex(call.parameters["uploadId"])
        if len(upload) != files.UPLOAD_BYTES:
            raise _no_such_upload()
        found = await call.query(files.Begun(upload))
    except (ValueError, NotFound):
        raise _no_such_upload() from None
    if found.path != call.path:
        raise _no_such_upload()
    assert isinstance(found, files.BegunFile)
    return found


def _part_number(call: Call) -> int:
    text = call.parameters.get("partNumber", "")
    if not text.isdecimal() or not 1 <= int(text) <= files.MAX_PARTS:
        raise S3Error("InvalidArgument", f"partNumber must be from 1 to {files.MAX_PARTS}")
    return int(text)


async def _commit_part(
    call: Call, begun: files.BegunFile, stored: Stored, headers: dict[str, str]
) -> files.FilePart:
    command = files.Part(
        whole=begun.upload,
        number=_part_number(call),
        upload=stored.upload,
        size_bytes=stored.size_bytes,
        sha256=stored.sha256,
        headers=headers,
    )
    try:
        return await call.commit(command, files.FilePart)
    except NotFound:
        raise _no_such_upload() from None


async def upload_part(call: Call) -> Response:
    """UploadPart."""
    require_length(call.request)
    call.allow("files.part")
    _part_number(call)
    begun = await _find_upload(call)
    algorithm = begun.headers.get(checksums.ALGORITHM, "")
    body = Body(call.request, call.claim, call.signing_key, call.files.store.run, algorithm)

    async def end(stored: Stored) -> files.FilePart:
        body.check(stored)
        return await _commit_part(call, begun, stored, {"etag": body.etag, **body.checksum})

    await call.files.uploads.store_stream(
        call.path, body.size_bytes, body.fill, end, body.update_hashes, with_sha256=body.needs_sha256
    )
    return Response(200, b"", headers=header_lines({"ETag": f'"{body.etag}"', **body.checksum}))


def _copy_range(requested: str, size_bytes: int) -> tuple[int, int]:
    """Return the start and the exclusive end of a copy's range. Unlike a download's, it names both ends."""
    found = re.fullmatch(r"bytes=([0-9]{1,20})-([0-9]{1,20})", requested)
    if found is None or int(found[1]) > int(found[2]):
        raise S3Error("InvalidArgument", "x-amz-copy-source-range must have the form bytes=FIRST-LAST")
    first, last = map(int, found.groups())
    if last >= size_bytes:
        raise S3Error("InvalidRange", f"the copy range is invalid: the object has {size_bytes} bytes")
    return first, last + 1


async def copy_part(call: Call) -> Response:
    """UploadPartCopy: read a range of an object through this member, and store it as a part."""
    call.allow("files.part")
    _part_number(call)
    begun = await _find_upload(call)
    source = await source_of(call)
    start = 0
    stop = source.size_bytes
    if (requested := call.header("x-amz-copy-source-range")) is not None:
        start, stop = _copy_range(requested, source.size_bytes)
    md5 = hashlib.md5(usedforsecurity=False)
    name = begun.headers.get(checksums.ALGORITHM, "").lower()
    digest = checksums.begin(name) if name else None

    def update_hashes(content: memoryview) -> None:
        md5.update(content)
        if digest is not None:
            digest.update(content)

    async def end(stored: Stored) -> files.FilePart:
        known = checksums.as_headers(name, digest.digest()) if digest else {}
        return await _commit_part(call, begun, stored, {"etag": md5.hexdigest(), **known})

    part = await copy_range(call, source, start, stop, end, update_hashes, with_sha256=False)
    return document(
        "CopyPartResult",
        [
            ("LastModified", moment(part.modified_ms)),
            ("ETag", f'"{md5.hexdigest()}"'),
            *checksums.elements(part.headers, with_type=False),
        ],
    )


def _read_list(body: bytes) -> list[dict[str, str]]:
    """Parse the list of parts in a CompleteMultipartUpload request. Raises S3Error."""
    try:
        requested = Document(body, "CompleteMultipartUpload").items
        numbers = [int(each["PartNumber"]) for each in requested]
    except (Malformed, KeyError, ValueError) as error:
        raise S3Error("MalformedXML", f"invalid list of parts: {error}") from None
    if not requested:
        raise S3Error("MalformedXML", "name at least one part")
    if sorted(set(numbers)) != numbers:
        raise S3Error("InvalidPartOrder", "the parts must be in ascending order")
    return requested


def _listed_parts(
    requested: list[dict[str, str]], uploaded: Mapping[int, files.FilePart]
) -> list[files.FilePart]:
    """Return the uploaded parts that a completion lists. Raises S3Error if one differs, or is too small."""
    parts: list[files.FilePart] = []
    for each in requested:
        part = uploaded.get(int(each["PartNumber"]))
        if part is None or each.get("ETag", "").strip('"') != part.headers["etag"]:
            raise S3Error("InvalidPart", f"part {each['PartNumber']} does not exist with this ETag")
        known = dict(checksums.elements(part.headers))
        listed = {name: value for name, value in each.items() if name.startswith("Checksum") and value}
        if any(known.get(name) != value for name, value in listed.items()):
            raise S3Error("InvalidPart", f"part {each['PartNumber']} does not match the declared checksum")
        parts.append(part)
    if any(part.size_bytes < MIN_PART_BYTES for part in parts[:-1]):
        raise S3Error("EntityTooSmall", f"all parts but the last must have at least {MIN_PART_BYTES} bytes")
    return parts


async def complete(call: Call) -> Response:
    """CompleteMultipartUpload."""
    call.allow("files.join")
    requested = _read_list(call.request.body)
    try:
        begun = await _find_upload(call)
    except S3Error:
        return await _completed_before(call)
    await call.require_bucket()
    conditions = Preconditions.of(call)
    await conditions.check()
    if (kind := call.header(checksums.TYPE)) and kind.upper() != begun.headers.get(checksums.TYPE):
        raise S3Error("BadDigest", f"the upload was not created with the checksum type {kind}")
    uploaded = await call.parts_of(begun.content)
    parts = _listed_parts(requested, uploaded)
    size_bytes = sum(part.size_bytes for part in parts)
    if call.header("x-amz-mp-object-size") not in {None, str(size_bytes)}:
        raise S3Error("InvalidRequest", f"the parts total {size_bytes} bytes, which is not the declared size")
    checksum = checksums.combine(begun.headers, [(part.size_bytes, part.headers) for part in parts])
    declared = checksums.declared_checksum(
        {name: call.header(name) or "" for name in _CHECKSUM_HEADERS if call.header(name)}
    )
    if declared and checksum.get(checksums.PREFIX + declared.algorithm) != declared.value:
        raise S3Error("BadDigest", f"the object does not match the declared {declared.algorithm}")
    md5s = b"".join(bytes.fromhex(part.headers["etag"]) for part in parts)
    etag = f"{hashlib.md5(md5s, usedforsecurity=False).hexdigest()}-{len(parts)}"
    kept = {name: value for name, value in begun.headers.items() if name not in _CHECKSUM_OPTIONS}
    headers = {**kept, "etag": etag, "parts": begun.upload.hex(), **checksum}

    async def join(expected: files.Expected) -> Response:
        command = files.Join(begun.upload, tuple(part.content for part in parts), expected, headers=headers)
        try:
            await call.commit(command, files.Written)
        except NotFound:
            return await _completed_before(call)
        except Conflict:
            if await call.parts_of(begun.content) != uploaded:
                return await complete(call)  # A client retry has replaced a part in the meantime.
            raise
        return _completion_response(call, headers)

    return await conditions.commit(join)


_CHECKSUM_HEADERS = tuple(checksums.PREFIX + name for name in checksums.NAMES)


async def _completed_before(call: Call) -> Response:
    """Repeat the response to a completion if this upload produced the object. Raises S3Error otherwise."""
    try:
        opened = await call.open()
    except S3Error:
        raise _no_such_upload() from None
    if opened.headers.get("parts") != call.parameters["uploadId"]:
        raise _no_such_upload()
    return _completion_response(call, opened.headers)


def _completion_response(call: Call, headers: Mapping[str, str]) -> Response:
    found: list[Element] = [
        ("Location", call.request.path),
        ("Bucket", call.bucket),
        ("Key", call.key),
        ("ETag", f'"{headers["etag"]}"'),
    ]
    found += checksums.elements(headers)
    return document("CompleteMultipartUploadResult", found, header_lines(call.expiration()))


async def abort(call: Call) -> Response:
    """AbortMultipartUpload."""
    call.allow("files.abandon")
    begun = await _find_upload(call)
    try:
        await call.commit(files.Abandon(begun.upload), files.Abandoned)
    except NotFound:
        raise _no_such_upload() from None
    return Response(204, b"")


async def parts(call: Call) -> Response:
    """ListParts."""
    begun = await _find_upload(call)
    limit = number_in(call, "max-parts", MAX_ROWS)
    after = (
        number_in(call, "part-number-marker", files.MAX_PARTS)
        if "part-number-marker" in call.parameters
        else 0
    )
    page = (await call.query(files.Parts(begun.content, after, MAX_ROWS))).items
    shown = page[:limit]
    found: list[Element] = [
        ("Bucket", call.bucket),
        ("Key", call.key),
        ("UploadId", begun.upload.hex()),
        ("PartNumberMarker", after),
        ("NextPartNumberMarker", shown[-1].number if shown else after),
        ("MaxParts", limit),
        ("IsTruncated", len(page) > limit or len(page) == MAX_ROWS),
        ("StorageClass", "STANDARD"),
        owner(call),
    ]
    for part in shown:
        fields: list[Element] = [
            ("PartNumber", part.number),
            ("LastModified", moment(part.modified_ms)),
            ("ETag", f'"{part.headers["etag"]}"'),
            ("Size", part.size_bytes),
        ]
        found.append(("Part", [*fields, *checksums.elements(part.headers)]))
    return document("ListPartsResult", found)
