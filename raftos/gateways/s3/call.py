"""One request of S3 that has shown who asks, and the file space as it may use it.

A bucket is a folder at the top, and a key the path from there on. Every command and query goes through the
member's one check, under the identity behind the access key.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any, TypeVar

from raftos.api.http.connection import Request
from raftos.api.http.responses import Response
from raftos.errors import Conflict, InvalidInput, NotFound, RaftosError
from raftos.files.manager import Files
from raftos.gateways.s3.errors import S3Error
from raftos.gateways.s3.sigv4 import Claim
from raftos.gateways.s3.xml import XML, Element, render
from raftos.member.member import Member
from raftos.member.policy.files import require_visible
from raftos.rpc.base import Identity
from raftos.state.command import MAX_ROWS, Command, Query
from raftos.state.domains import files

Value = TypeVar("Value")

KEPT = (
    "content-type", "cache-control", "content-disposition", "content-encoding", "content-language", "expires",
)  # fmt: skip
"""Headers that come back as they were given, beside those of the user."""
FOLDER_TYPE = "application/x-directory"
EMPTY_MD5 = "d41d8cd98f00b204e9800998ecf8427e"
META = "x-amz-meta-"
MAX_META_BYTES = 2 * 1024


class Space:
    """The file space, for calls."""

    def __init__(self, member: Member, contents: Files) -> None:
        self.member = member
        self.files = contents


class Call:
    """`bucket` and `key` are empty where the address names none."""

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

    @property
    def who(self) -> Identity:
        return self.request.who

    @property
    def path(self) -> str:
        return path_of(self.bucket, self.key)

    def header(self, name: str) -> str | None:
        """A header as text: UTF-8 where it is, as clients send names of files so."""
        value = self.request.headers.get(name.encode())
        if value is None:
            return None
        try:
            return value.decode()
        except UnicodeDecodeError:
            return value.decode("latin-1")

    def allow(self, name: str) -> None:
        """Check a write to this call's object before its body is read. Raises Denied."""
        self.space.member.allow(self.who, name)
        if self.key:
            self.who.grants.require("write", "files", self.path)

    async def ask(self, query: Query) -> Any:
        """The answer of the cluster as it is now. Raises RaftosError."""
        member = self.space.member
        deadline = time.monotonic() + member.config.request_timeout_ms / 1000
        [found] = await member.query(self.who, [query], "linearizable", deadline)
        if isinstance(found, RaftosError):
            raise found
        return found

    async def do(self, command: Command, answer: type[Value]) -> Value:
        """Agree on a command, and know what became of it. Raises RaftosError."""
        return await self.files.uploads.submit(self.who, command, answer)

    async def require_bucket(self, bucket: str = "") -> None:
        """Raises S3Error where there is none. A look at this member's own state is enough if it is there."""
        query = files.Stat(path_of(bucket or self.bucket, ""))
        self.space.member.allow(self.who, "files.stat")
        require_visible(self.who, query.path)
        try:
            found = await self.files.groups.ask_cached(query)
        except NotFound:
            try:
                found = await self.ask(query)
            except NotFound:
                found = None
        if found is None or found.kind != "folder":
            raise S3Error("NoSuchBucket", f"there is no bucket {bucket or self.bucket}", 404)

    async def open(self, bucket: str = "", key: str = "") -> files.Opened:
        """The object of this call, or another one. Raises S3Error."""
        bucket, key = bucket or self.bucket, key or self.key
        if key.endswith("/"):
            return await self._open_folder(bucket, key)
        try:
            opened = await self.ask(files.Open(path_of(bucket, key)))
        except (NotFound, Conflict, InvalidInput):
            await self.require_bucket(bucket)
            raise S3Error("NoSuchKey", f"there is no object {key}", 404) from None
        assert isinstance(opened, files.Opened)
        return opened

    async def _open_folder(self, bucket: str, key: str) -> files.Opened:
        """A folder that was created explicitly, as an empty object of version 0."""
        await self.require_bucket(bucket)
        found = (await self.ask(files.Walk(f"/{bucket}", prefix=key, limit=1))).items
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

    def described(self) -> dict[str, str]:
        """The headers to keep with an object. Raises S3Error."""
        found = {name: value for name in KEPT if (value := self.header(name)) is not None}
        if "content-encoding" in found:
            # How the body travels is not how it is kept.
            codings = [each.strip() for each in found.pop("content-encoding").split(",")]
            if kept := ", ".join(each for each in codings if each and each != "aws-chunked"):
                found["content-encoding"] = kept
        names = [name.decode("latin-1") for name in self.request.headers]
        meta = {name: self.header(name) or "" for name in names if name.startswith(META)}
        if sum(len(name) - len(META) + len(value.encode()) for name, value in meta.items()) > MAX_META_BYTES:
            raise S3Error("MetadataTooLarge", f"metadata is limited to {MAX_META_BYTES} bytes in total")
        return found | meta

    def refuse_what_is_not_there(self) -> None:
        """Raises S3Error for headers that ask for more than there is, rather than leave it out in silence."""
        for name in (header.decode("latin-1") for header in self.request.headers):
            if name.startswith(_ABSENT) and name != "x-amz-tagging-directive":  # There are none to copy.
                raise S3Error("NotImplemented", f"{name} requests an unsupported feature", 501)
        if self.header("x-amz-storage-class") not in {None, "STANDARD"}:
            raise S3Error("InvalidStorageClass", "only the storage class STANDARD is supported")


_ABSENT = (
    "x-amz-server-side-encryption", "x-amz-object-lock", "x-amz-tagging", "x-amz-website", "x-amz-grant",
    "x-amz-write-offset", "x-amz-copy-source-server-side", "x-amz-if-match",
)  # fmt: skip


def path_of(bucket: str, key: str) -> str:
    return f"/{bucket}/{key}" if key else f"/{bucket}"


def etag_of(headers: Mapping[str, str], sha256: str) -> str:
    """The ETag of an object. One that did not come by S3 has no MD5, and its ETag looks like none."""
    return headers.get("etag") or f"{sha256[:32]}-1"


def names(condition: str, etag: str) -> bool:
    """Whether a list of ETags has this one, or means any; the quotes may be missing."""
    return any(each.strip().strip('"') in {"*", etag} for each in condition.split(","))


def document(root: str, children: list[Element], headers: str = "", status: int = 200) -> Response:
    return Response(status, render(root, children), XML, headers)


def told(value: str) -> str:
    """The value of a header, as bytes of UTF-8. Raises S3Error if it would end its line."""
    if "\r" in value or "\n" in value or "\0" in value:
        raise S3Error("InvalidArgument", "a header cannot contain line breaks")
    return value.encode().decode("latin-1")


def lines(headers: Mapping[str, str]) -> str:
    """Lines of a head. Raises S3Error."""
    return "".join(f"{name}: {told(value)}\r\n" for name, value in headers.items())
