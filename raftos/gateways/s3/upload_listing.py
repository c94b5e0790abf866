"""Lists incomplete multipart uploads in S3's order: by key, then by upload id.

A marker is compared, not looked up, so it stays valid after its upload is aborted.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from raftos.api.http.responses import Response
from raftos.gateways.s3.call import Call, document
from raftos.gateways.s3.listing import MAX_KEYS, encoded, moment, number_in, owner
from raftos.gateways.s3.xml import Element
from raftos.state.domains import files


async def uploads_in(call: Call, prefix: str = "", first_key: str = "") -> AsyncIterator[files.BegunFile]:
    """The uploads of the call's bucket, from `first_key` on."""
    bucket = f"/{call.bucket}/"
    query = files.Uploads(bucket + prefix, bucket + first_key)
    held: list[files.BegunFile] = []
    while True:
        page = (await call.query(query)).items
        held = sorted([*held, *page], key=lambda each: (each.path, each.upload))
        unfinished = page[-1].path if len(page) == query.limit else None  # The next page may have more of it.
        for each in held:
            if each.path != unfinished:
                yield each
        if unfinished is None:
            return
        held = [each for each in held if each.path == unfinished]
        query = files.Uploads(query.prefix, unfinished, page[-1].content)


async def list_uploads(call: Call) -> Response:
    """ListMultipartUploads."""
    await call.require_bucket()
    prefix, delimiter, key_marker, id_marker = (
        call.parameters.get(name, "") for name in ("prefix", "delimiter", "key-marker", "upload-id-marker")
    )
    limit = number_in(call, "max-uploads", MAX_KEYS)
    items: list[Element] = []
    last_key = key_marker
    last_id = id_marker
    is_truncated = False
    async for each in uploads_in(call, prefix, key_marker):
        key = each.path.removeprefix(f"/{call.bucket}/")
        upload_id = each.upload.hex()
        if delimiter and (at := key.find(delimiter, len(prefix))) >= 0:
            key = key[: at + len(delimiter)]
            upload_id = ""
        if (key, upload_id) <= (last_key, last_id) or (key == key_marker and not id_marker):
            continue
        if is_truncated := len(items) == limit:
            break
        last_key = key
        last_id = upload_id
        name = encoded(call, key)
        items.append(_upload(call, name, each) if upload_id else ("CommonPrefixes", [("Prefix", name)]))
    found: list[Element] = [
        ("Bucket", call.bucket),
        ("KeyMarker", encoded(call, key_marker)),
        ("UploadIdMarker", id_marker),
        ("Prefix", encoded(call, prefix)),
        ("MaxUploads", limit),
        ("IsTruncated", is_truncated),
    ]
    if is_truncated:
        found += [("NextKeyMarker", encoded(call, last_key)), ("NextUploadIdMarker", last_id)]
    if delimiter:
        found.append(("Delimiter", encoded(call, delimiter)))
    if call.parameters.get("encoding-type") == "url":
        found.append(("EncodingType", "url"))
    return document("ListMultipartUploadsResult", [*found, *sorted(items, key=lambda item: item[0])])


def _upload(call: Call, name: str, begun: files.BegunFile) -> Element:
    return "Upload", [
        ("Key", name),
        ("UploadId", begun.upload.hex()),
        owner(call),
        ("StorageClass", "STANDARD"),
        ("Initiated", moment(begun.began_ms)),
    ]
