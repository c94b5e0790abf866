"""An authenticated S3 request, and its access to the file store.

A bucket is a top-level folder, and a key is the path below it. The member authorizes every command and query
under the identity that owns the access key.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Mapping
from contextlib import suppress
from email.utils import formatdate
from typing import Any, TypeVar
from urllib.parse import quote
from xml.etree.ElementTree import Element as Node

import msgspec

from raftos.api.http.connection import Request
from raftos.api.http.responses import Response
from raftos.errors import Conflict, InvalidInput, NotFound, TooLarge, Unavailable
from raftos.files.manager import Files
from raftos.files.upload import Stored
from raftos.gateways.s3 import tags
from raftos.gateways.s3.bodies import Body
from raftos.gateways.s3.errors import S3Error
from raftos.gateways.s3.sigv4 import Claim
from raftos.gateways.s3.xml import XML, Element, Malformed, check_children, parse, render
from raftos.levels import BUCKET_RETENTION_SINCE
from raftos.member.member import Member
from raftos.member.policy.files import require_visible
from raftos.rpc.base import Identity
from raftos.state.command import MAX_ROWS, Command, Query
from raftos.state.domains import files
from raftos.state.tally import CLUSTER_LEVEL

Value = TypeVar("Value")

STORED_HEADERS = (
    "content-type", "cache-control", "content-disposition", "content-encoding", "content-language", "expires",
)  # fmt: skip
"""Standard headers that are stored with an object and returned unchanged, like user metadata."""
FOLDER_TYPE = "application/x-directory"
EMPTY_MD5 = "d41d8cd98f00b204e9800998ecf8427e"
ENCRYPTION = "x-amz-server-side-encryption"
META = "x-amz-meta-"
MAX_META_BYTES = 2 * 1024
MAX_DOCUMENT_BYTES = files.MAX_RULES_BYTES


class Space:
    """The member and the file store that S3 requests operate on."""

    def __init__(self, member: Member, contents: Files) -> None:
        self.member = member
        self.files = contents


class Call:
    """One authenticated S3 request. `bucket` and `key` are empty if the URL does not name them."""

    def __init__(
        self, space: Space, request: Request, parameters: Mapping[str, str], claim: Claim, signing_key: bytes
    ) -> None:
        self.space = space
        self.files = space.files
        self.request = request
        self.parameters = parameters
        self.claim = claim
        self.signing_key = signing_key
        self.bucket = self.key = ""
        self.rules = files.BucketRules()
        """The bucket's rules in this member's state, which may lag."""

    @property
    def who(self) -> Identity:
        return self.request.who

    @property
    def path(self) -> str:
        return path_of(self.bucket, self.key)

    def header(self, name: str) -> str | None:
        """Return a header decoded as UTF-8, which clients use for file names, or else as Latin-1."""
        value = self.request.headers.get(name.encode())
        if value is None:
            return None
        try:
            return value.decode()
        except UnicodeDecodeError:
            return value.decode("latin-1")

    def allow(self, name: str) -> None:
        """Authorize a write to this request's object, before its body is read. Raises Denied."""
        self.space.member.allow(self.who, name)
        if self.key or name == "files.set_rules":
            self.who.grants.require("write", "files", self.path)

    async def query(self, query: Query) -> Any:
        """Run a linearizable query as the client. Raises RaftosError."""
        member = self.space.member
        deadline = time.monotonic() + member.config.request_timeout_ms / 1000
        return await member.query_one(self.who, query, deadline)

    @property
    def marks_writes(self) -> bool:
        """Whether commands can say that they are S3's, so that a bucket does not retain what they remove."""
        return self.space.member.machine.tallies[CLUSTER_LEVEL] >= BUCKET_RETENTION_SINCE

    async def commit(self, command: Command, answer: type[Value]) -> Value:
        """Commit a command as the client, and return its result. Raises RaftosError."""
        if isinstance(command, files.Commit | files.Copy | files.Join | files.Remove) and self.marks_writes:
            command = msgspec.structs.replace(command, by_s3=True)
        return await self.files.uploads.submit(self.who, command, answer)

    async def require_bucket(self, bucket: str = "") -> None:
        """Raise S3Error if the bucket does not exist.

        A request for an object trusts a hit in the local state, to save a quorum read. So does any request
        without a quorum, which earlier releases served.
        """
        query = files.Stat(path_of(bucket or self.bucket, ""))
        self.space.member.allow(self.who, "files.stat")
        require_visible(self.who, query.path)
        found = None
        with suppress(NotFound):
            found = await self.files.groups.ask_cached(query)
        if found is None or (not self.key and self.space.member.consensus.status().has_quorum):
            try:
                found = await self.query(query)
            except NotFound:
                found = None
            except Unavailable:
                if found is None:
                    raise
        if found is None or found.kind != "folder":
            raise S3Error("NoSuchBucket", f"there is no bucket {bucket or self.bucket}", 404)

    async def open(self, bucket: str = "", key: str = "") -> files.Opened:
        """Open this request's object, or the one named by `bucket` and `key`. Raises S3Error."""
        bucket = bucket or self.bucket
        key = key or self.key
        if key.endswith("/"):
            return await self._open_folder(bucket, key)
        try:
            opened = await self.query(files.Open(path_of(bucket, key)))
        except (NotFound, Conflict, InvalidInput):
            await self.require_bucket(bucket)
            raise S3Error("NoSuchKey", f"there is no object {key}", 404) from None
        assert isinstance(opened, files.Opened)
        return opened

    async def _open_folder(self, bucket: str, key: str) -> files.Opened:
        """Present an explicitly created folder as an empty object of version 0."""
        await self.require_bucket(bucket)
        found = (await self.query(files.Walk(f"/{bucket}", prefix=key, limit=1))).items
        if not found or found[0].name != key:
            raise S3Error("NoSuchKey", f"there is no object {key}", 404)
        return files.Opened(
            path=path_of(bucket, key),
            version=0,
            size_bytes=0,
            sha256="",
            modified_ms=found[0].modified_ms,
            group=0,
            content=0,
            segments=[],
            headers={"etag": EMPTY_MD5, "content-type": FOLDER_TYPE},
        )

    async def parts_of(self, content: int) -> dict[int, files.FilePart]:
        """The parts of an upload or object that the caller may access, by number."""
        found: dict[int, files.FilePart] = {}
        while True:
            page = (
                await self.files.groups.ask(files.Parts(content, max(found, default=0)), fresh=True)
            ).items
            found.update((each.number, each) for each in page)
            if len(page) < MAX_ROWS:
                return found

    async def read_document(self, root: str) -> Node:
        """Read, verify and parse the XML body of a PUT. Raises Malformed, S3Error."""
        return parse(await self.read_body(), root)

    async def read_body(self) -> bytes:
        """Read and verify the small body of a PUT. Raises S3Error."""
        body = Body(self.request, self.claim, self.signing_key, self.files.store.run)
        buffer = memoryview(bytearray(MAX_DOCUMENT_BYTES + 1))
        content = buffer[: await body.fill(buffer)]
        if len(content) > MAX_DOCUMENT_BYTES:
            raise S3Error("MaxMessageLengthExceeded", f"the document exceeds {MAX_DOCUMENT_BYTES} bytes")
        body.update_hashes(content)
        body.check(Stored(b"", len(content), hashlib.sha256(content).hexdigest(), 0))
        return bytes(content)

    async def read_rules(self, root: str, rule: str) -> Node:
        """Authorize a change of the bucket's rules, and read them. Raises Malformed, RaftosError."""
        self.allow("files.set_rules")
        await self.require_bucket()
        rules = await self.read_document(root)
        check_children(rules, many=(rule,))
        if not len(rules):
            raise Malformed(f"{root} has no {rule}")
        return rules

    async def current_rules(self, *, has_any: bool) -> files.BucketRules:
        """`has_any` tells whether `rules` has the wanted kind. If not, no grant on the bucket is needed."""
        await self.require_bucket()
        if not (has_any or self.who.grants.allows("read", "files", self.path)):
            return self.rules
        found: files.BucketRules = await self.query(files.GetRules(self.path))
        return found

    def expiration(self, modified_ms: int | None = None) -> dict[str, str]:
        """The `x-amz-expiration` header of the object, by default for one that was just written."""
        if self.key.endswith("/") or (expiry := self.rules.expiry(self.key)) is None:
            return {}
        days, rule = expiry
        date = formatdate(files.expires_ms(modified_ms or int(time.time() * 1000), days) // 1000, usegmt=True)
        return {"x-amz-expiration": f'expiry-date="{date}", rule-id="{quote(rule)}"'}

    def require_null_version(self) -> None:
        if self.parameters.get("versionId", "null") != "null":
            raise S3Error("NoSuchVersion", "only the object version `null` is supported", 404)

    def given_tags(self) -> dict[str, str]:
        return tags.from_header(self.request.header(b"x-amz-tagging") or "")

    def stored_headers(self) -> dict[str, str]:
        """Return the request's headers that are stored with the object. Raises S3Error."""
        found = {name: value for name in STORED_HEADERS if (value := self.header(name)) is not None}
        if "content-encoding" in found:
            # `aws-chunked` describes the transfer, not the stored object.
            codings = [each.strip() for each in found.pop("content-encoding").split(",")]
            if kept := ", ".join(each for each in codings if each and each != "aws-chunked"):
                found["content-encoding"] = kept
        names = [name.decode("latin-1") for name in self.request.headers]
        meta = {name: self.header(name) or "" for name in names if name.startswith(META)}
        if sum(len(name) - len(META) + len(value.encode()) for name, value in meta.items()) > MAX_META_BYTES:
            raise S3Error("MetadataTooLarge", f"metadata is limited to {MAX_META_BYTES} bytes in total")
        headers = files.with_tags(found | meta, self.given_tags())
        try:
            files.check_headers(headers)
        except TooLarge as error:
            raise S3Error("MetadataTooLarge", f"metadata and tags are too large: {error.message}") from None
        return headers

    def reject_unsupported_headers(self) -> None:
        """Raise S3Error if a header requests an unsupported feature, rather than ignoring it silently."""
        for name in (header.decode("latin-1") for header in self.request.headers):
            # A grant on a bucket is ignored, like `x-amz-acl`: only policies give access.
            if name.startswith(_UNSUPPORTED_HEADERS) and (self.key or not name.startswith("x-amz-grant")):
                raise S3Error("NotImplemented", f"{name} requests an unsupported feature", 501)

    def require_expected_owner(self) -> None:
        """Raise S3Error if the request expects another owner than the caller, whom listings name."""
        for name in ("x-amz-expected-bucket-owner", "x-amz-source-expected-bucket-owner"):
            if self.header(name) not in {None, self.who.name}:
                raise S3Error("AccessDenied", f"{name} must be your own login, {self.who.name}", 403)

    def require_standard_class(self) -> None:
        if self.header("x-amz-storage-class") not in {None, "STANDARD"}:
            raise S3Error("InvalidStorageClass", "only the storage class STANDARD is supported")


_UNSUPPORTED_HEADERS = (
    f"{ENCRYPTION}-", "x-amz-object-lock", "x-amz-website", "x-amz-grant",
    "x-amz-write-offset", "x-amz-copy-source-server-side", "x-amz-if-match",
)  # fmt: skip


def path_of(bucket: str, key: str) -> str:
    return f"/{bucket}/{key}" if key else f"/{bucket}"


def etag_of(headers: Mapping[str, str], sha256: str) -> str:
    """Return an object's ETag. Files not written through S3 have no MD5, and get a multipart-style ETag."""
    return headers.get("etag") or f"{sha256[:32]}-1"


def matches_etag(condition: str, etag: str, *, weak: bool = False) -> bool:
    """Whether a comma-separated list of ETags, quoted or not, contains `etag` or `*`.

    `weak` also accepts `W/"..."`, as `If-None-Match` does.
    """
    listed = (each.strip().removeprefix("W/" if weak else "") for each in condition.split(","))
    return any(each.strip('"') in {"*", etag} for each in listed)


def document(root: str, children: list[Element], headers: str = "", status: int = 200) -> Response:
    return Response(status, render(root, children), XML, headers)


def encode_header_value(value: str) -> str:
    """Encode a header value as UTF-8 bytes in a Latin-1 string. Raises S3Error for CR, LF or NUL."""
    if "\r" in value or "\n" in value or "\0" in value:
        raise S3Error("InvalidArgument", "a header cannot contain line breaks")
    return value.encode().decode("latin-1")


def header_lines(headers: Mapping[str, str]) -> str:
    """Format response headers as CRLF-terminated lines. Raises S3Error."""
    return "".join(f"{name}: {encode_header_value(value)}\r\n" for name, value in headers.items())
