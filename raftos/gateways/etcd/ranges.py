"""Streams a large range in key order, a page at a time, all at the revision of its first page."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec
from msgspec.structs import replace

from raftos.api.http.connection import chunk
from raftos.api.http.responses import Outlet
from raftos.errors import RaftosError
from raftos.gateways.etcd import wire
from raftos.state.domains import etcd

PAGE_BYTES = 4 * 1024 * 1024


def paged(query: etcd.Range) -> etcd.Range:
    """Limit the size of the first page, if the range's order lets a later page continue it."""
    is_in_key_order = query.sort_target == "key" and query.sort_order != "descend"
    return replace(query, page_bytes=PAGE_BYTES) if is_in_key_order else query


def is_cut_short(query: etcd.Range, found: etcd.Found) -> bool:
    return found.more and len(found.pairs) != query.limit


def streamer(
    query: etcd.Range,
    found: etcd.Found,
    header: wire.Json,
    read: Callable[[etcd.Range], Awaitable[etcd.Found]],
) -> Callable[[Outlet], Awaitable[None]]:
    """Return the writer of a response that begins with `found`. After an error, its JSON is incomplete."""
    query, count = replace(query, revision=query.revision or found.revision), found.count

    async def run(outlet: Outlet) -> None:
        nonlocal query, found
        start = b'{"header":%b,"kvs":[' % msgspec.json.encode(header)
        while True:
            outlet.write(chunk(start + msgspec.json.encode([wire.pair(each) for each in found.pairs])[1:-1]))
            if not is_cut_short(query, found):
                break
            limit = query.limit and query.limit - len(found.pairs)
            query, start = replace(query, key=found.pairs[-1].key + b"\0", limit=limit), b","
            await outlet.drained()
            try:
                found = await read(query)
            except RaftosError as error:  # Such as a compaction.
                raise ConnectionResetError(error.message) from error
        outlet.write(
            chunk(b"]," + msgspec.json.encode(wire.encode_fields({"more": found.more, "count": count}))[1:])
        )

    return run
