"""S3 reads: whole objects, ranges, parts and headers.

Contents come from anybody, and go out from the origin that the API has: so a page among them runs no script.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from email.utils import formatdate, parsedate_to_datetime
from itertools import groupby

from raftos.api.http.downloads import no_body, parse_range, with_body
from raftos.api.http.responses import Response, StreamAnswer
from raftos.gateways.s3 import checksums
from raftos.gateways.s3.call import KEPT, META, Call, document, etag_of, lines, names, told
from raftos.gateways.s3.errors import S3Error, precondition
from raftos.gateways.s3.listing import bounded
from raftos.gateways.s3.xml import Element
from raftos.state.command import MAX_ROWS
from raftos.state.domains import files

OCTETS = "binary/octet-stream"


async def read(call: Call) -> Response:
    """GET and HEAD of an object."""
    if call.parameters.get("versionId", "null") != "null":
        raise S3Error("NoSuchVersion", "only the object version `null` is supported", 404)
    opened = await call.open()
    etag = etag_of(opened.headers, opened.sha256)
    headers = {
        "ETag": f'"{etag}"',
        "Last-Modified": formatdate(opened.modified_ms // 1000, usegmt=True),
        "Accept-Ranges": "bytes",
        "Content-Security-Policy": "sandbox",
    }
    if not check_conditions(call, etag, opened.modified_ms):
        return Response(304, b"", OCTETS, lines(headers), no_store=False)
    status, start, stop, of_part = await _chosen(call, opened, headers)
    kept = {name: value for name, value in opened.headers.items() if name in KEPT or name.startswith(META)}
    kept |= _overridden(call)
    kind = kept.pop("content-type", OCTETS)
    if (call.header("x-amz-checksum-mode") or "").upper() == "ENABLED" and (
        of_part or stop - start == opened.size_bytes
    ):
        # The checksum of a part is told with the type that the whole has.
        kept |= _checksum(opened.headers) and _checksum(
            {**opened.headers, **(of_part or {}), **_type(opened)}
        )
    kind, shown = told(kind), lines(headers | kept)
    response = StreamAnswer(status, b"", kind, shown, no_store=False, run=no_body, size_bytes=stop - start)
    if call.request.method == "HEAD":
        return response
    if (content := call.files.downloads.peek(opened)) is not None:
        return Response(status, content[start:stop], kind, shown, no_store=False)
    return with_body(response, await call.files.downloads.begin(opened, start, stop), opened.path)


def check_conditions(call: Call, etag: str, modified_ms: int, prefix: str = "") -> bool:
    """Whether an object is to be sent: False if the client has it. Raises S3Error (RFC 9110, 13.2.2)."""
    if (wanted := call.header(f"{prefix}if-match")) is not None:
        if not names(wanted, etag):
            raise precondition(f"the object has the ETag {etag} now")
    elif (since := _moment(call.header(f"{prefix}if-unmodified-since"))) and modified_ms // 1000 > since:
        raise precondition("the object was modified after the given time")
    if (known := call.header(f"{prefix}if-none-match")) is not None:
        return not names(known, etag)
    since = _moment(call.header(f"{prefix}if-modified-since"))
    return since is None or since > time.time() or modified_ms // 1000 > since


def _moment(text: str | None) -> float | None:
    """A time in seconds since 1970; what is none counts as not given."""
    try:
        return parsedate_to_datetime(text).timestamp() if text else None
    except ValueError:
        return None


async def _chosen(
    call: Call, opened: files.Opened, headers: dict[str, str]
) -> tuple[int, int, int, Mapping[str, str] | None]:
    """The status, the first byte, the one after the last, and the headers of the part if it is one."""
    size_bytes = opened.size_bytes
    if "partNumber" in call.parameters:
        start, stop, number = _part_at(call.parameters["partNumber"], opened, headers)
        kept = await _part_headers(call, opened, number) if number else None
        _tell_range(headers, start, stop, size_bytes)
        return 206 if size_bytes else 200, start, stop, kept
    if (wanted := call.header("range")) is None or (found := span(wanted, size_bytes)) is None:
        return 200, 0, size_bytes, None
    if (unchanged := call.header("if-range")) is not None and not names(
        unchanged, headers["ETag"].strip('"')
    ):
        return 200, 0, size_bytes, None
    _tell_range(headers, *found, size_bytes)
    return 206, *found, None


async def _part_headers(call: Call, opened: files.Opened, place: int) -> Mapping[str, str] | None:
    """The headers of a part by its place: its number is that or a higher one, as some may be left out."""
    content = [*dict.fromkeys(each.content for each in opened.segments)][place - 1]
    kept = await call.files.groups.ask(files.Parts(opened.content, limit=MAX_ROWS, after=place - 1))
    return next((each.headers for each in kept.items if each.content == content), None)


def _tell_range(headers: dict[str, str], start: int, stop: int, size_bytes: int) -> None:
    if size_bytes:
        headers["Content-Range"] = f"bytes {start}-{stop - 1}/{size_bytes}"


def span(wanted: str, size_bytes: int) -> tuple[int, int] | None:
    """One range of bytes; None for several and for other units. Raises S3Error where there are none."""
    if (found := parse_range(wanted, size_bytes)) is None:
        return None
    start, stop = found
    if start >= stop:
        raise S3Error("InvalidRange", f"the range is not satisfiable: the object has {size_bytes} bytes", 416)
    return start, stop


def parts_in(opened: files.Opened) -> list[int]:
    """The sizes of the parts that an object came in; none if it came as a whole."""
    if "parts" not in opened.headers:
        return []
    return [
        sum(each.size_bytes for each in part)
        for _, part in groupby(opened.segments, lambda each: each.content)
    ]


def _part_at(text: str, opened: files.Opened, headers: dict[str, str]) -> tuple[int, int, int]:
    """Where a part begins and ends, and its place among them; 0 for an object that has none."""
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


def _overridden(call: Call) -> dict[str, str]:
    """Headers that the address itself asks for, as links for browsers do."""
    wanted = {name: call.parameters.get(f"response-{name}") for name in KEPT}
    return {name: value for name, value in wanted.items() if value is not None}


async def attributes(call: Call) -> Response:
    """GetObjectAttributes: those that are asked for."""
    opened = await call.open()
    wanted = {each.strip() for each in (call.header("x-amz-object-attributes") or "").split(",")}
    found: list[Element] = []
    if "ETag" in wanted:
        found.append(("ETag", etag_of(opened.headers, opened.sha256)))
    if "Checksum" in wanted and (known := checksums.elements(opened.headers)):
        found.append(("Checksum", known))
    if "ObjectParts" in wanted and (sizes := parts_in(opened)):
        page = await _part_page(call, opened) if _checksum(opened.headers) else []
        found.append(("ObjectParts", [("PartsCount", len(sizes)), *page]))
    if "StorageClass" in wanted:
        found.append(("StorageClass", "STANDARD"))
    if "ObjectSize" in wanted:
        found.append(("ObjectSize", opened.size_bytes))
    modified = formatdate(opened.modified_ms // 1000, usegmt=True)
    return document("GetObjectAttributesResponse", found, lines({"Last-Modified": modified}))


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
    """GetObjectTagging: there are none."""
    await call.open()
    return document("Tagging", [("TagSet", [])])
