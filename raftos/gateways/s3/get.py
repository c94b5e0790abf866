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
from raftos.gateways.s3.xml import Element
from raftos.state.command import MAX_ROWS
from raftos.state.domains import files

OCTETS = "binary/octet-stream"
FOLDER_TYPE = "application/x-directory"
EMPTY_MD5 = "d41d8cd98f00b204e9800998ecf8427e"


async def read(call: Call) -> Response:
    """GET and HEAD of an object."""
    if call.parameters.get("versionId", "null") != "null":
        raise S3Error("NoSuchVersion", "only the object version `null` is supported", 404)
    if call.key.endswith("/"):
        return await _read_folder(call)
    opened = await call.open()
    etag = etag_of(opened.headers, opened.sha256)
    headers = {
        "ETag": f'"{etag}"',
        "Last-Modified": formatdate(opened.modified_ms // 1000, usegmt=True),
        "Accept-Ranges": "bytes",
        "Content-Security-Policy": "sandbox",
    }
    if not check_conditions(call, etag, opened.modified_ms):
        return Response(304, b"", OCTETS, lines(headers))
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
    response = StreamAnswer(status, b"", kind, shown, run=no_body, size_bytes=stop - start)
    if call.request.method == "HEAD":
        return response
    return with_body(response, await call.files.downloads.begin(opened, start, stop), opened.path)


async def _read_folder(call: Call) -> Response:
    """A key that ends in `/` is a folder that was made on purpose, and has no bytes."""
    await call.require_bucket()
    found = await call.ask(files.Walk(f"/{call.bucket}", prefix=call.key, limit=1))
    if not found.items or found.items[0].name != call.key:
        raise S3Error("NoSuchKey", f"there is no object {call.key}", 404)
    modified = formatdate(found.items[0].modified_ms // 1000, usegmt=True)
    return Response(200, b"", FOLDER_TYPE, lines({"ETag": f'"{EMPTY_MD5}"', "Last-Modified": modified}))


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
    if "Checksum" in wanted and (known := _checksum(opened.headers)):
        found.append(("Checksum", [(checksum_name(name), value) for name, value in known.items()]))
    if "ObjectParts" in wanted and (sizes := parts_in(opened)):
        found.append(("ObjectParts", [("PartsCount", len(sizes))]))
    if "StorageClass" in wanted:
        found.append(("StorageClass", "STANDARD"))
    if "ObjectSize" in wanted:
        found.append(("ObjectSize", opened.size_bytes))
    modified = formatdate(opened.modified_ms // 1000, usegmt=True)
    return document("GetObjectAttributesResponse", found, lines({"Last-Modified": modified}))


async def tags(call: Call) -> Response:
    """GetObjectTagging: there are none."""
    await call.open()
    return document("Tagging", [("TagSet", [])])


def checksum_name(header: str) -> str:
    """The name in documents of what is a header elsewhere: `ChecksumCRC32`."""
    name = header.removeprefix(checksums.PREFIX)
    return "ChecksumType" if name == "type" else f"Checksum{name.upper()}"
