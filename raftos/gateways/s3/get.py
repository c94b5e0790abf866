"""S3 reads: whole objects, ranges, parts and headers.

Objects are untrusted but are served from the API's origin, so they are sandboxed and cannot run scripts.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from email.utils import formatdate, parsedate_to_datetime
from itertools import groupby

from raftos.api.http.downloads import no_body, parse_range, with_body
from raftos.api.http.responses import Response, StreamResponse
from raftos.gateways.s3 import checksums
from raftos.gateways.s3.call import (
    META,
    STORED_HEADERS,
    Call,
    document,
    encode_header_value,
    etag_of,
    header_lines,
    matches_etag,
)
from raftos.gateways.s3.errors import S3Error, precondition
from raftos.gateways.s3.listing import bounded
from raftos.gateways.s3.tags import to_element
from raftos.gateways.s3.xml import Element
from raftos.state.command import MAX_ROWS
from raftos.state.domains import files

OCTETS = "binary/octet-stream"


async def read(call: Call) -> Response:
    """GetObject and HeadObject."""
    call.require_null_version()
    opened = await call.open()
    etag = etag_of(opened.headers, opened.sha256)
    headers = {
        "ETag": f'"{etag}"',
        "Last-Modified": formatdate(opened.modified_ms // 1000, usegmt=True),
        "Accept-Ranges": "bytes",
        "Content-Security-Policy": "sandbox",
    }
    if not check_conditions(call, etag, opened.modified_ms):
        described = opened.headers | _header_overrides(call)
        caching = {name: described[name] for name in ("cache-control", "expires") if name in described}
        return Response(304, b"", OCTETS, header_lines(headers | caching), no_store=False)
    status, start, stop, of_part = await _select_range(call, opened, headers)
    stored = {
        name: value
        for name, value in opened.headers.items()
        if name in STORED_HEADERS or name.startswith(META)
    }
    stored |= _header_overrides(call) | call.expiration(opened.modified_ms)
    if count := len(files.tags_in(opened.headers)):
        stored["x-amz-tagging-count"] = str(count)
    kind = stored.pop("content-type", OCTETS)
    if (call.header("x-amz-checksum-mode") or "").upper() == "ENABLED" and (
        of_part or stop - start == opened.size_bytes
    ):
        # A part's checksum is reported with the checksum type of the whole object.
        stored |= _checksum(opened.headers) and _checksum(
            {**opened.headers, **(of_part or {}), **_type(opened)}
        )
    kind = encode_header_value(kind)
    header_text = header_lines(headers | stored)
    response = StreamResponse(
        status, b"", kind, header_text, no_store=False, run=no_body, size_bytes=stop - start
    )
    if call.request.method == "HEAD":
        return response
    if (content := call.files.downloads.peek(opened)) is not None:
        return Response(status, content[start:stop], kind, header_text, no_store=False)
    return with_body(response, await call.files.downloads.begin(opened, start, stop), opened.path)


def check_conditions(call: Call, etag: str, modified_ms: int, prefix: str = "") -> bool:
    """Evaluate conditional headers (RFC 9110, 13.2.2). Return False if the client's copy is current.

    Raises S3Error if a precondition fails.
    """
    if (requested := call.header(f"{prefix}if-match")) is not None:
        if not matches_etag(requested, etag):
            raise precondition(f"the object has the ETag {etag} now")
    elif (
        since := _parse_http_date(call.header(f"{prefix}if-unmodified-since"))
    ) and modified_ms // 1000 > since:
        raise precondition("the object was modified after the given time")
    if (known := call.header(f"{prefix}if-none-match")) is not None:
        return not matches_etag(known, etag, weak=True)
    since = _parse_http_date(call.header(f"{prefix}if-modified-since"))
    return since is None or since > time.time() or modified_ms // 1000 > since


def _parse_http_date(text: str | None) -> float | None:
    """Parse an HTTP date into Unix seconds. Return None if it is missing or invalid."""
    try:
        return parsedate_to_datetime(text).timestamp() if text else None
    except ValueError:
        return None


async def _select_range(
    call: Call, opened: files.Opened, headers: dict[str, str]
) -> tuple[int, int, int, Mapping[str, str] | None]:
    """Select the bytes to send: return the status, start, exclusive end, and a requested part's headers."""
    size_bytes = opened.size_bytes
    if "partNumber" in call.parameters:
        if call.header("range") is not None:
            raise S3Error("InvalidRequest", "give either Range or partNumber, not both")
        start, stop, number = _part_at(call.parameters["partNumber"], opened, headers)
        stored = await _part_headers(call, opened, number) if number else None
        _set_content_range(headers, start, stop, size_bytes)
        return 206 if size_bytes else 200, start, stop, stored
    if (requested := call.header("range")) is None or (found := span(requested, size_bytes)) is None:
        return 200, 0, size_bytes, None
    if (unchanged := call.header("if-range")) is not None and not matches_etag(
        unchanged, headers["ETag"].strip('"')
    ):
        return 200, 0, size_bytes, None
    _set_content_range(headers, *found, size_bytes)
    return 206, *found, None


async def _part_headers(call: Call, opened: files.Opened, place: int) -> Mapping[str, str] | None:
    """Return the headers of the object's `place`-th part, counting from 1; S3 part numbers may have gaps."""
    content = [*dict.fromkeys(each.content for each in opened.segments)][place - 1]
    stored = await call.files.groups.ask(files.Parts(opened.content, limit=MAX_ROWS, after=place - 1))
    return next((each.headers for each in stored.items if each.content == content), None)


def _set_content_range(headers: dict[str, str], start: int, stop: int, size_bytes: int) -> None:
    if size_bytes:
        headers["Content-Range"] = f"bytes {start}-{stop - 1}/{size_bytes}"


def span(requested: str, size_bytes: int) -> tuple[int, int] | None:
    """Parse a single byte range; None for several ranges or other units. Raises S3Error if unsatisfiable."""
    if (found := parse_range(requested, size_bytes)) is None:
        return None
    start, stop = found
    if start >= stop:
        raise S3Error("InvalidRange", f"the range is not satisfiable: the object has {size_bytes} bytes", 416)
    return start, stop


def parts_in(opened: files.Opened) -> list[int]:
    """Return the sizes of a multipart object's parts; empty for an object uploaded in one piece."""
    if "parts" not in opened.headers:
        return []
    return [
        sum(each.size_bytes for each in part)
        for _, part in groupby(opened.segments, lambda each: each.content)
    ]


def _part_at(text: str, opened: files.Opened, headers: dict[str, str]) -> tuple[int, int, int]:
    """Return the start, end and position of the requested part. The position is 0 if there are no parts."""
    sizes = parts_in(opened)
    number = int(text) if text.isdecimal() else 0
    if not 1 <= number <= (len(sizes) or 1):
        raise S3Error("InvalidPart", f"the object has {len(sizes) or 1} parts")
    if not sizes:
        return 0, opened.size_bytes, 0
    headers["x-amz-mp-parts-count"] = str(len(sizes))
    start = sum(sizes[: number - 1])
    return start, start + sizes[number - 1], number


def _checksum(headers: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in headers.items() if name.startswith(checksums.PREFIX)}


def _type(opened: files.Opened) -> dict[str, str]:
    return {checksums.TYPE: opened.headers[checksums.TYPE]}


def _header_overrides(call: Call) -> dict[str, str]:
    """Return the header overrides from `response-*` query parameters, which presigned links use."""
    requested = {name: call.parameters.get(f"response-{name}") for name in STORED_HEADERS}
    return {name: value for name, value in requested.items() if value is not None}


async def attributes(call: Call) -> Response:
    """GetObjectAttributes: return the requested attributes."""
    call.require_null_version()
    opened = await call.open()
    requested = {each.strip() for each in (call.header("x-amz-object-attributes") or "").split(",")}
    found: list[Element] = []
    if "ETag" in requested:
        found.append(("ETag", etag_of(opened.headers, opened.sha256)))
    if "Checksum" in requested and (known := checksums.elements(opened.headers)):
        found.append(("Checksum", known))
    if "ObjectParts" in requested and (sizes := parts_in(opened)):
        page = await _part_page(call, opened) if _checksum(opened.headers) else []
        found.append(("ObjectParts", [("PartsCount", len(sizes)), *page]))
    if "StorageClass" in requested:
        found.append(("StorageClass", "STANDARD"))
    if "ObjectSize" in requested:
        found.append(("ObjectSize", opened.size_bytes))
    modified = formatdate(opened.modified_ms // 1000, usegmt=True)
    return document("GetObjectAttributesResponse", found, header_lines({"Last-Modified": modified}))


async def _part_page(call: Call, opened: files.Opened) -> list[Element]:
    limit = bounded("x-amz-max-parts", call.header("x-amz-max-parts") or str(MAX_ROWS), MAX_ROWS)
    after = bounded(
        "x-amz-part-number-marker", call.header("x-amz-part-number-marker") or "0", files.MAX_PARTS
    )
    rest = [part for part in (await call.parts_of(opened.content)).values() if part.number > after]
    page = rest[:limit]
    found: list[Element] = [
        ("PartNumberMarker", after),
        ("NextPartNumberMarker", page[-1].number if page else after),
        ("MaxParts", limit),
        ("IsTruncated", len(rest) > limit),
    ]
    for part in page:
        checksum = checksums.elements(part.headers, with_type=False)
        found.append(("Part", [("PartNumber", part.number), ("Size", part.size_bytes), *checksum]))
    return found


async def tags(call: Call) -> Response:
    """GetObjectTagging."""
    call.require_null_version()
    return document("Tagging", [to_element(files.tags_in((await call.open()).headers))])
