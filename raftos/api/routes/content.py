"""`/v1/files/content/{path}`: file contents over plain HTTP.

| method    | action                                                                               |
|-----------|--------------------------------------------------------------------------------------|
| GET, HEAD | read the newest version, or `?version=N`; supports `Range` and `If-None-Match` (304) |
| PUT       | write the next version; supports `If-Match` and `If-None-Match: *`                   |
| DELETE    | delete the file; supports `If-Match`                                                 |

An **ETag** is `"VERSION-DIGITS"`, where DIGITS are the start of the SHA-256 or, without one, the number of
the contents. A failed precondition is a `conflict` with status 412. Preconditions are checked before the body
is sent and again on commit, so exactly one of two concurrent writers succeeds.

Files are untrusted but are served from the API's origin. They are therefore sandboxed: an HTML file runs no
scripts and sends no credentials, and content types are not sniffed.
"""

from __future__ import annotations

import re
from base64 import b64decode
from email.utils import formatdate
from mimetypes import MimeTypes
from typing import ClassVar
from urllib.parse import parse_qsl, unquote_to_bytes

import msgspec

from raftos.api.http import codec
from raftos.api.http.connection import Request
from raftos.api.http.downloads import no_body, parse_range, with_body
from raftos.api.http.requests import deadline
from raftos.api.http.responses import Response, StreamResponse, json_response
from raftos.errors import Conflict, InvalidInput, NotFound
from raftos.files.groups import checked
from raftos.files.manager import Files
from raftos.files.upload import UploadRequest
from raftos.member.member import Member
from raftos.member.reads import Consistency
from raftos.state.command import Query
from raftos.state.domains import files, inodes

ROUTE = "/v1/files/content/{path}"
PREFIX = ROUTE.removesuffix("{path}")
OCTETS = "application/octet-stream"
SAFE = "Content-Security-Policy: sandbox\r\n"
_TYPES = MimeTypes(filenames=())

_DIGEST = re.compile(r"sha-256=:([A-Za-z0-9+/=]+):")


class PreconditionFailed(Conflict):
    http_status: ClassVar[int] = 412


class OutOfRange(InvalidInput):
    http_status: ClassVar[int] = 416


class Chosen(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of a download."""

    version: int | None = None
    content: int | None = None
    proof: str | msgspec.UnsetType = msgspec.UNSET
    consistency: Consistency = "linearizable"


class Sent(msgspec.Struct, frozen=True):
    """The response to an upload: the new version of the file, and how many of its bytes had to be stored."""

    path: str
    version: int
    size_bytes: int
    sha256: str
    sent_bytes: int


def path_in(request: Request) -> str:
    """Return the file path from the request's URL. Raises InvalidInput."""
    try:
        return "/" + unquote_to_bytes(request.path.removeprefix(PREFIX)).decode()
    except UnicodeDecodeError:
        raise InvalidInput("a file path must be percent-encoded UTF-8") from None


class ContentRoutes:
    def __init__(self, member: Member, contents: Files) -> None:
        self._member = member
        self._files = contents

    # Downloads

    async def read(self, request: Request) -> Response:
        """Serve a GET or HEAD of a file, with its preconditions and its byte range."""
        params = _parameters(request)
        opened = await self._open(request, params)
        etag = opened.etag
        _check_if_match(request, etag)
        headers = (
            f"{SAFE}ETag: {etag}\r\nAccept-Ranges: bytes\r\nRaftos-Version: {opened.version}\r\n"
            f"Raftos-Sha256: {opened.sha256}\r\n"
            f"Last-Modified: {formatdate(opened.modified_ms // 1000, usegmt=True)}\r\n"
        )
        if params.consistency == "stale":
            headers += f"Raftos-Age-Ms: {self._member.reads.age_ms()}\r\n"
        kind = _TYPES.guess_type(opened.path)[0] or OCTETS
        if _matches_etag(request.header(b"if-none-match"), etag):
            return Response(304, b"", kind, headers)
        status = 200
        start = 0
        stop = opened.size_bytes
        if (part := _range(request, opened.size_bytes, etag)) is not None:
            status = 206
            (start, stop) = part
            headers += f"Content-Range: bytes {start}-{stop - 1}/{opened.size_bytes}\r\n"
        response = StreamResponse(status, b"", kind, headers, run=no_body, size_bytes=stop - start)
        if request.method == "HEAD":
            return response
        if (content := self._files.downloads.peek(opened)) is not None:
            return Response(status, content[start:stop], kind, headers)
        return with_body(response, await self._files.downloads.begin(opened, start, stop), opened.path)

    async def _open(self, request: Request, params: Chosen) -> files.Opened:
        """Look up the version or the contents that a request names."""
        if params.consistency == "stale" and request.method not in {"GET", "HEAD"}:
            raise InvalidInput("`consistency=stale` is only for downloads")
        query: Query = checked(files.Open(path_in(request), params.version))
        if params.content is not None:
            if request.method not in {"GET", "HEAD"} or params.version is not None:
                raise InvalidInput("`content` is only for downloads without `version`")
            query = checked(inodes.OpenContent(path_in(request), params.content, params.proof))
        until = deadline(request, self._member.config.request_timeout_ms)
        found = await self._member.query_one(request.who, query, until, params.consistency)
        assert isinstance(found, files.Opened)
        return found

    # Uploads and deletes

    async def write(self, request: Request) -> Response:
        """Upload the next version of a file. The request is validated before its body is read."""
        intake = request.intake
        assert intake is not None
        path = path_in(request)
        request.who.grants.require("write", "files", path)
        if not request.declares_body:
            raise InvalidInput("the upload needs Content-Length; 0 stores an empty file")
        expected = await self._expected_version(request)
        files.check_path(path)
        upload = UploadRequest(
            path=path,
            size_bytes=intake.size_bytes,
            sha256=_digest(request),
            expect_version=expected,
            headers=_metadata(request) | _attributes(request),
        )
        try:
            written, sent_bytes = await self._files.uploads.receive(request.who, upload, intake.fill)
        except Conflict as error:
            raise PreconditionFailed(error.message) if expected is not None else error from None
        if request.who.grants.restricted:
            sent_bytes = written.size_bytes  # Hide deduplication, which reveals other users' data.
        response = json_response(Sent(path, written.version, written.size_bytes, written.sha256, sent_bytes))
        response.headers = f'ETag: "{written.version}-{written.sha256[:16]}"\r\n'
        return response

    async def remove(self, request: Request) -> Response:
        command = checked(
            files.Remove(path_in(request), expect_version=await self._expected_version(request))
        )
        return json_response(await self._files.uploads.submit(request.who, command, files.Removed))

    async def _expected_version(self, request: Request) -> files.Expected:
        """Convert the preconditions to an expected version: None for any, 0 for a file that must not exist.

        Raises PreconditionFailed.
        """
        if request.header(b"if-none-match") is None and request.header(b"if-match") is None:
            return None
        try:
            opened = await self._open(request, _parameters(request))
        except NotFound:
            if request.header(b"if-match") is not None:
                raise PreconditionFailed("If-Match was given, but the file does not exist") from None
            return 0
        _check_if_match(request, opened.etag)
        if _matches_etag(request.header(b"if-none-match"), opened.etag):
            raise PreconditionFailed(f"the file exists already, with version {opened.version}")
        return opened.condition


def _parameters(request: Request) -> Chosen:
    return codec.typed(codec.parameters(request.query), Chosen, from_text=True)


def _matches_etag(condition: str | None, etag: str) -> bool:
    """Whether an If-Match or If-None-Match header lists `etag` or is `*`."""
    return condition is not None and (condition.strip() == "*" or etag in condition)


def _check_if_match(request: Request, etag: str) -> None:
    condition = request.header(b"if-match")
    if condition is not None and not _matches_etag(condition, etag):
        raise PreconditionFailed(f"the file's ETag is {etag}, not {condition}; read it again")


def _range(request: Request, size_bytes: int, etag: str) -> tuple[int, int] | None:
    """Return the requested byte range, or None to send the whole file. Raises OutOfRange."""
    span = parse_range(request.header(b"range") or "", size_bytes)
    if span is None or request.header(b"if-range") not in {None, etag}:
        return None
    start, stop = span
    if start >= stop:
        raise OutOfRange(f"the range is not satisfiable: the file has {size_bytes} bytes")
    return start, stop


def _digest(request: Request) -> str | None:
    """Return the SHA-256 from the `Content-Digest` header (RFC 9530) as hex, or None."""
    match = _DIGEST.search(request.header(b"content-digest") or "")
    try:
        return b64decode(match[1], validate=True).hex() if match else None
    except ValueError:
        raise InvalidInput("Content-Digest must be `sha-256=:BASE64:`") from None


def _metadata(request: Request) -> dict[str, str]:
    """Return the file headers in `Raftos-Metadata`. Raises InvalidInput, TooLarge."""
    given = dict(parse_qsl(request.header(b"raftos-metadata") or "", keep_blank_values=True))
    files.check_headers(given)
    return given


def _attributes(request: Request) -> dict[str, str]:
    """Return the file headers in `Raftos-Attributes`. Raises InvalidInput."""
    given = dict(parse_qsl(request.header(b"raftos-attributes") or ""))
    link = {files.LINK_HEADER: "1"} if files.LINK_HEADER in given else {}
    if given != files.Attributes.from_headers(given).headers() | link:
        raise InvalidInput("Raftos-Attributes must be like `mode=644&mtime_ns=1700000000000000000&symlink=1`")
    return given
