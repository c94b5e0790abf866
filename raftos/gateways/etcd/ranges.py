"""Reads a large range in key order, a page at a time, all at the revision of its first page."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

from msgspec.structs import replace

from raftos.gateways.etcd import responses
from raftos.gateways.etcd.responses import Message, Paged
from raftos.state.domains import etcd

PAGE_BYTES = 4 * 1024 * 1024

Read = Callable[[etcd.Range], Awaitable[etcd.Found]]


def paged(query: etcd.Range) -> etcd.Range:
    """Limit the size of the first page, if the range's order lets a later page continue it."""
    is_in_key_order = query.sort_target == "key" and query.sort_order != "descend"
    return replace(query, page_bytes=PAGE_BYTES) if is_in_key_order else query


def response(query: etcd.Range, found: etcd.Found, header: Message, read: Read) -> Message | Paged:
    """Return the response whose first page is `found`. Later pages raise the errors of `read`."""
    if not _is_cut_short(query, found):
        return responses.outcome(found, header)[1]
    query = replace(query, revision=query.revision or found.revision)
    return Paged({"header": header, "kvs": list(map(responses.pair, found.pairs))}, _rest(query, found, read))


def _is_cut_short(query: etcd.Range, found: etcd.Found) -> bool:
    return found.more and len(found.pairs) != query.limit


async def _rest(query: etcd.Range, found: etcd.Found, read: Read) -> AsyncIterator[Message]:
    count = found.count
    while _is_cut_short(query, found):
        limit = query.limit and query.limit - len(found.pairs)
        query = replace(query, key=found.pairs[-1].key + b"\0", limit=limit)
        found = await read(query)
        yield {"kvs": list(map(responses.pair, found.pairs))}
    yield {"more": found.more, "count": count}
