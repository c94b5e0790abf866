"""S3 listings of objects, object versions and buckets.

A listing with the delimiter `/`, or with none, is one page of the `files.Walk` query. For other delimiters,
keys are grouped here: after finding a common prefix, the walk skips all keys that share it.
"""

from __future__ import annotations

import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from functools import lru_cache
from typing import NamedTuple
from urllib.parse import quote

from raftos.api.http.responses import Response
from raftos.errors import NotFound
from raftos.gateways.s3.addressing import USE_PATH_STYLE
from raftos.gateways.s3.call import EMPTY_MD5, Call, document, etag_of
from raftos.gateways.s3.errors import S3Error
from raftos.gateways.s3.xml import Element
from raftos.state.domains import files

MAX_KEYS = 1_000
MAX_BUCKETS = 10_000
"""Amazon's page size for ListBuckets."""
_MAX_CHAR = "\U0010ffff"
"""The highest code point, which sorts after any other character of a key."""


class Page(NamedTuple):
    """One page of keys and common prefixes. `next` is the last of them if more follow, or else empty."""

    keys: list[files.Found]
    groups: list[str]
    next: str


def moment(time_ms: int) -> str:
    """Format a time for S3's XML, in whole seconds so that it equals the Last-Modified header."""
    return f"{_second_of(time_ms // 1000)}.000Z"


@lru_cache(4096)
def _second_of(time_s: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(time_s))


class _Listing:
    """What all object listings share: prefix, delimiter, page size and key encoding."""

    def __init__(self, call: Call) -> None:
        self.call = call
        parameters = call.parameters
        self.prefix = parameters.get("prefix", "")
        self.delimiter = parameters.get("delimiter", "")
        self.limit = number_in(call, "max-keys", MAX_KEYS)
        self._is_quoted = parameters.get("encoding-type") == "url"

    def name(self, text: str) -> str:
        return encoded(self.call, text)

    async def page(self, after: str) -> Page:
        """Return the page that follows the key `after`. Raises S3Error if the bucket does not exist."""
        try:
            if not self.limit:
                await self.call.require_bucket()
                return Page([], [], "")
            if self.delimiter in {"", "/"}:
                return await self._page_by_walk(after)
            return await self._page_by_grouping(after)
        except NotFound:
            raise S3Error("NoSuchBucket", f"there is no bucket {self.call.bucket}", 404) from None

    async def _walk(self, after: str, limit: int, *, deep: bool = True) -> files.FoundFiles:
        query = files.Walk(f"/{self.call.bucket}", self.prefix, after, deep=deep, limit=limit)
        found = await self.call.query(query)
        assert isinstance(found, files.FoundFiles)
        return found

    async def _page_by_walk(self, after: str) -> Page:
        found = await self._walk(after, self.limit, deep=not self.delimiter)
        is_group = [
            bool(self.delimiter) and each.name[len(self.prefix) :].endswith("/") for each in found.items
        ]
        return Page(
            [each for each, group in zip(found.items, is_group, strict=True) if not group],
            [each.name for each, group in zip(found.items, is_group, strict=True) if group],
            found.items[-1].name if found.more else "",
        )

    async def _page_by_grouping(self, after: str) -> Page:
        keys: list[files.Found] = []
        groups: list[str] = []
        last = ""
        begun = after
        while True:
            found = await self._walk(after, MAX_KEYS)
            for each in found.items:
                if each.name <= after:
                    continue  # The key falls under the previous common prefix.
                after = each.name
                at = each.name.find(self.delimiter, len(self.prefix))
                group = each.name[: at + len(self.delimiter)] if at >= 0 else ""
                if group:
                    after = group + _MAX_CHAR
                    if group <= begun:
                        continue  # The previous page already returned this common prefix.
                if len(keys) + len(groups) == self.limit:
                    return Page(keys, groups, last)
                last = group or each.name
                if group:
                    groups.append(group)
                else:
                    keys.append(each)
            if not found.more:
                return Page(keys, groups, "")

    def elements(self, page: Page, *, plain_prefix: bool = False) -> list[Element]:
        """Return the XML elements common to all listing responses, without the objects."""
        found: list[Element] = [
            ("Name", self.call.bucket),
            ("Prefix", self.prefix if plain_prefix else self.name(self.prefix)),
            ("MaxKeys", self.limit),
            ("IsTruncated", bool(page.next)),
        ]
        if self.delimiter:
            found.append(("Delimiter", self.name(self.delimiter)))
        if self._is_quoted:
            found.append(("EncodingType", "url"))
        found += [("CommonPrefixes", [("Prefix", self.name(each))]) for each in page.groups]
        return found

    def key(self, found: files.Found, *, owned: bool) -> list[Element]:
        etag = etag_of(found.headers, found.sha256) if found.version else EMPTY_MD5
        shown: list[Element] = [
            ("Key", self.name(found.name)),
            ("LastModified", moment(found.modified_ms)),
            ("ETag", f'"{etag}"'),
            ("Size", found.size_bytes),
            ("StorageClass", "STANDARD"),
        ]
        return [*shown, owner(self.call)] if owned else shown


def encoded(call: Call, key: str) -> str:
    """A key in the encoding that the request asks for."""
    return quote(key, safe="/") if call.parameters.get("encoding-type") == "url" else key


def owner(call: Call) -> Element:
    """Return an Owner element that names the caller, since objects have no individual owners."""
    return "Owner", [("ID", call.who.name), ("DisplayName", call.who.name)]


def number_in(call: Call, name: str, maximum: int) -> int:
    """Parse a numeric query parameter, with `maximum` as its default and its cap. Raises S3Error."""
    return bounded(name, call.parameters.get(name) or str(maximum), maximum)


def bounded(name: str, text: str, maximum: int) -> int:
    """Parse a number, and cap it at `maximum`. Raises S3Error."""
    if not text.isdecimal():
        raise S3Error("InvalidArgument", f"{name} must be a number from 0 to {maximum}")
    return min(int(text), maximum)


async def objects(call: Call) -> Response:
    """ListObjects and ListObjectsV2."""
    if call.parameters.get("list-type") == "2":
        return await _objects_v2(call)
    listing = _Listing(call)
    marker = call.parameters.get("marker", "")
    page = await listing.page(marker)
    # Clients URL-decode the prefix in the other listings, but not in ListObjects version 1.
    found = [*listing.elements(page, plain_prefix=True), ("Marker", listing.name(marker))]
    if page.next:
        found.append(("NextMarker", listing.name(page.next)))
    found += [("Contents", listing.key(each, owned=True)) for each in page.keys]
    return document("ListBucketResult", found)


async def _objects_v2(call: Call) -> Response:
    listing = _Listing(call)
    parameters = call.parameters
    token = parameters.get("continuation-token")
    start = parameters.get("start-after", "")
    page = await listing.page(_read_token(call, token) if token else start)
    found = [*listing.elements(page), ("KeyCount", len(page.keys) + len(page.groups))]
    if token is not None:
        found.append(("ContinuationToken", token))
    if start:
        found.append(("StartAfter", listing.name(start)))
    if page.next:
        found.append(("NextContinuationToken", _token(call, page.next)))
    owned = parameters.get("fetch-owner") == "true"
    found += [("Contents", listing.key(each, owned=owned)) for each in page.keys]
    return document("ListBucketResult", found)


def _token(call: Call, name: str) -> str:
    return urlsafe_b64encode(f"{call.bucket}/{name}".encode()).decode()


def _read_token(call: Call, token: str) -> str:
    """Decode a continuation token into the key to resume after. Raises S3Error for another bucket's token."""
    try:
        bucket, _, name = urlsafe_b64decode(token).decode().partition("/")
    except ValueError:
        bucket = name = ""
    if not name or bucket != call.bucket:
        raise S3Error("InvalidArgument", "the continuation token is not valid for this bucket")
    return name


async def versions(call: Call) -> Response:
    """ListObjectVersions: each object has a single version, `null`."""
    listing = _Listing(call)
    marker = call.parameters.get("key-marker", "")
    page = await listing.page(marker)
    found = [*listing.elements(page), ("KeyMarker", listing.name(marker)), ("VersionIdMarker", "")]
    if page.next:
        found += [("NextKeyMarker", listing.name(page.next)), ("NextVersionIdMarker", "null")]
    for each in page.keys:
        found.append(("Version", [("VersionId", "null"), ("IsLatest", True), *listing.key(each, owned=True)]))
    return document("ListVersionsResult", found)


async def buckets(call: Call) -> Response:
    """ListBuckets."""
    if "list-type" in call.parameters:
        raise S3Error("InvalidRequest", f"the URL names no bucket; {USE_PATH_STYLE}")
    limit = number_in(call, "max-buckets", MAX_BUCKETS) or MAX_BUCKETS
    prefix = call.parameters.get("prefix", "")
    token = call.parameters.get("continuation-token", "")
    after = token
    found = list[files.Found]()
    more = True
    while more and len(found) <= limit:
        page = await call.query(files.Walk("/", prefix, after, deep=False))
        # Top-level files are not buckets.
        found += [each for each in page.items if each.name.endswith("/")]
        after = page.items[-1].name if page.items else ""
        more = page.more
    shown: list[Element] = [
        ("Bucket", [("Name", each.name.removesuffix("/")), ("CreationDate", moment(each.modified_ms))])
        for each in found[:limit]
    ]
    answer = [owner(call), ("Buckets", shown)]
    if len(found) > limit:
        if not token and "max-buckets" not in call.parameters:  # Such a caller would ignore the token.
            raise S3Error("InvalidRequest", f"there are over {limit} buckets; list them with max-buckets")
        answer.append(("ContinuationToken", found[limit - 1].name))
    return document("ListAllMyBucketsResult", answer)
