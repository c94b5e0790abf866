"""Uploads a file in one PUT request, for identities whose policy denies access to single chunks.

The member splits the file itself. The request has no id, so it is retried only if it was not applied.
"""

from __future__ import annotations

import time
from base64 import b64encode
from collections.abc import Mapping
from urllib.parse import quote, urlencode

import msgspec

from raftos.client.core import Core
from raftos.client.http.bulk import Block
from raftos.client.http.pool import Attempts
from raftos.errors import Conflict, NotFound, RaftosError
from raftos.state.domains.files import Open, Opened, Written

_decode_opened = msgspec.msgpack.Decoder(Opened).decode


async def put_whole(
    core: Core,
    path: str,
    content: Block,
    sha256: str,
    expect_version: int | None,
    attributes: Mapping[str, str],
) -> Written:
    """Write the next version of a file. Raises Conflict, Denied, and as every write.

    Members before 0.4 ignore `attributes`.
    """
    headers = f"Content-Digest: sha-256=:{b64encode(bytes.fromhex(sha256)).decode()}:\r\n"
    headers += await _condition(core, path, expect_version)
    headers += f"Raftos-Attributes: {urlencode(attributes)}\r\n" if attributes else ""
    pool, url = core.open_pool(), f"/v1/files/content{quote(path)}"
    attempts, failures = Attempts(deadline=time.monotonic() + core.timeout_s, may_write=True), 0
    while attempts.has_time_left() and not attempts.maybe_applied:
        endpoint = pool.pick()
        try:
            async with pool.exchange(endpoint, "PUT", url, content, headers=headers) as reply:
                return msgspec.json.decode((await reply.answer()).body, type=Written)
        except RaftosError as error:
            pool.record_outcome(endpoint, error)
            if not error.retryable:
                raise
            attempts.record_failure(error)
        failures += 1
        await pool.back_off(failures)
    raise attempts.final_error(f"to write {path}")


async def _condition(core: Core, path: str, expect_version: int | None) -> str:
    if not expect_version:
        return "" if expect_version is None else "If-None-Match: *\r\n"
    try:
        current = await core.query(Open(path), _decode_opened)
    except NotFound:
        raise Conflict(f"{path!r} does not exist, so it is not at version {expect_version}") from None
    if current.version != expect_version:
        raise Conflict(f"{path!r} is at version {current.version}, not at version {expect_version}")
    return f"If-Match: {current.etag}\r\n"
