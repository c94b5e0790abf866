"""Uploads whole files, alone or in bundles, for identities whose policy denies access to single chunks.

The member splits the file itself. The request has no id, so it is retried only if it was not applied.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import quote, urlencode

import msgspec

from raftos.client.core import Core, Exchange
from raftos.client.files.attributes import metadata_of
from raftos.client.files.bundler import BundleItem, Bundler, BundleTransport
from raftos.client.http.bulk import Block
from raftos.errors import Conflict, NotFound, RaftosError, error_for
from raftos.rpc.chunks import PUT_MANY, PutMany, SmallFile
from raftos.state.domains.files import Expected, Open, Opened, Written, WrittenMany, is_derived


async def put_whole(
    core: Core,
    path: str,
    content: Block,
    sha256: str,
    expect_version: Expected,
    attributes: Mapping[str, str],
) -> Written:
    """Write the next version of a file. Raises Conflict, Denied, and as every write.

    The route takes no ETag or checksum of an S3 object, so those are left out.
    """
    headers = f"Content-Digest: sha-256=:{b64encode(bytes.fromhex(sha256)).decode()}:\r\n"
    headers += await _condition(core, path, expect_version)
    attributes = {name: value for name, value in attributes.items() if not is_derived(name)}
    if metadata := metadata_of(attributes):
        headers += f"Raftos-Metadata: {urlencode(metadata)}\r\n"
        attributes = {name: value for name, value in attributes.items() if name not in metadata}
    headers += f"Raftos-Attributes: {urlencode(attributes)}\r\n" if attributes else ""
    body = await _send(core, "PUT", f"/v1/files/content{quote(path)}", content, headers, path)
    return msgspec.json.decode(body, type=Written)


class WholeBundler(Bundler):
    """Sends each bundle as one `files.put_many`. The member chooses the group, and hashes the chunks."""

    def __init__(self, core: Core, way: BundleTransport) -> None:
        super().__init__(way)
        self._core = core

    async def _abandon(self, upload: bytes, who: Any) -> None:
        """Do nothing, because the member releases its own claims."""

    async def _write(
        self, _upload: bytes, _group: int, _who: Any, files: Sequence[BundleItem]
    ) -> list[tuple[int, int] | RaftosError]:
        items = [SmallFile(f.path, bytes(f.chunk.data), f.sha256, f.expect_version, f.headers) for f in files]
        request = msgspec.msgpack.encode(PutMany(items))
        headers = "Content-Type: application/msgpack\r\n"
        body = await _send(self._core, "POST", PUT_MANY.route, request, headers, "the file")
        results = msgspec.msgpack.decode(body, type=WrittenMany).items
        return [error_for(each.code, each.message) if each.code else (each.version, 0) for each in results]


async def _send(core: Core, method: str, url: str, content: Block, headers: str, subject: str) -> bytes:
    """Send a write that has no request id, and return the body of the response."""

    async def attempt(exchange: Exchange) -> bytes:
        async with exchange(method, url, content, headers=headers) as reply:
            return (await reply.answer()).body

    return await core.transfer(attempt, writes=subject)


async def _condition(core: Core, path: str, expect_version: Expected) -> str:
    """Return the HTTP header that makes a write conditional on `expect_version`. Raises Conflict."""
    if not expect_version:
        return "" if expect_version is None else "If-None-Match: *\r\n"
    try:
        current = await core.query(Open(path), Opened)
    except NotFound:
        raise Conflict(f"{path!r} does not exist, so it is not at version {expect_version}") from None
    if expect_version not in {current.version, current.condition}:
        raise Conflict(f"{path!r} is at version {current.condition}, not at version {expect_version}")
    return f"If-Match: {current.etag}\r\n"
