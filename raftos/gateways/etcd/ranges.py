"""Reads a large range a page at a time, all at one revision.

In key order, each page continues after the last key. In another order, the keys are sorted once without their
values, which are then read in pages.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

from msgspec.structs import replace

from raftos.gateways.etcd import responses
from raftos.gateways.etcd.responses import Message, Paged, Repeated
from raftos.member.member import Member
from raftos.state.domains import etcd
from raftos.state.domains.etcd.queries import with_values

PAGE_BYTES = 4 * 1024 * 1024

Read = Callable[[etcd.Range], Awaitable[etcd.Found]]


def paged(query: etcd.Range) -> etcd.Range:
    """Limit the size of the first page, if later pages can continue it."""
    return replace(query, page_bytes=PAGE_BYTES) if _is_in_key_order(query) or not query.keys_only else query


def _is_in_key_order(query: etcd.Range) -> bool:
    return query.sort_target == "key" and query.sort_order != "descend"


async def _sorted_pages(keys: etcd.Found, member: Member) -> AsyncIterator[Message]:
    left = keys.pairs
    while left:
        async with member.reads.stream_slots:
            _, page = await member.read_at_once(partial(with_values, pairs=left, page_bytes=PAGE_BYTES))
        left = left[len(page) :]
        yield {"kvs": Repeated(responses.pair, page)}
    yield {"more": keys.more, "count": keys.count}


async def response(
    query: etcd.Range, found: etcd.Found, header_at: Callable[[int], Message], read: Read, member: Member
) -> Message | Paged:
    """Return the response whose first page is `found`. Later pages raise the errors of `read`."""
    if _is_cut_short(query, found) and not _is_in_key_order(query):
        found = await read(replace(query, keys_only=True, page_bytes=0))
        if found.pairs:
            pages = _sorted_pages(found, member)
            return Paged({"header": header_at(found.revision), **await anext(pages)}, pages)
    header = header_at(found.revision)
    if not _is_cut_short(query, found):
        return responses.outcome(found, header)[1]
    query = replace(query, revision=query.revision or found.revision)
    return Paged({"header": header, "kvs": Repeated(responses.pair, found.pairs)}, _rest(query, found, read))


def _is_cut_short(query: etcd.Range, found: etcd.Found) -> bool:
    return found.more and len(found.pairs) != query.limit


async def _rest(query: etcd.Range, found: etcd.Found, read: Read) -> AsyncIterator[Message]:
    count = found.count
    while _is_cut_short(query, found):
        limit = query.limit and query.limit - len(found.pairs)
        query = replace(query, key=found.pairs[-1].key + b"\0", limit=limit)
        found = await read(query)
        yield {"kvs": Repeated(responses.pair, found.pairs)}
    yield {"more": found.more, "count": count}
