"""Builds etcd's response messages from the results of the `etcd` domain, for either codec.

A message is a dictionary with the field names of etcd's proto files, and native values.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, NamedTuple

from raftos.state.domains import etcd

Message = dict[str, Any]

MAX_LOOP_ITEMS = 2_000
"""A response with more keys or leases is encoded on a thread."""
_ENCODER = ThreadPoolExecutor(1, "etcd-encoder")
"""The threads of the default executor may all be waiting for a slow disk."""


@dataclass(slots=True)
class Repeated:
    """A repeated field that is built while it is encoded, so that protobuf's C code yields the GIL."""

    build: Callable[[Any], Message]
    items: Sequence[Any]

    def __len__(self) -> int:
        return len(self.items)

    def __iter__(self) -> Iterator[Message]:
        return map(self.build, self.items)


async def encoded(encode: Callable[[Message], bytes], message: Message) -> bytes:
    if _count_items(message) > MAX_LOOP_ITEMS:
        return await asyncio.get_running_loop().run_in_executor(_ENCODER, encode, message)
    return encode(message)


def _count_items(message: Message) -> int:
    nested = [_count_items(each) for step in message.get("responses", ()) for each in step.values()]
    return sum(nested) + sum([len(each) for each in message.values() if type(each) is Repeated])


class Paged(NamedTuple):
    """A range response in parts: the header with the first keys, more keys, and last `more` and `count`."""

    first: Message
    rest: AsyncIterator[Message]


def pair(found: etcd.Pair) -> Message:
    return {
        "key": found.key,
        "create_revision": found.created,
        "mod_revision": found.mod,
        "version": found.version,
        "value": found.value,
        "lease": found.lease,
    }


def outcome(found: etcd.Found | etcd.Wrote | etcd.Removed, header: Message) -> tuple[str, Message]:
    """Return an operation's field name in a transaction's response, and its own response."""
    match found:
        case etcd.Found():
            kvs = Repeated(pair, found.pairs)
            return "response_range", {"header": header, "kvs": kvs, "more": found.more, "count": found.count}
        case etcd.Wrote():
            return "response_put", {"header": header, "prev_kv": found.prev and pair(found.prev)}
        case etcd.Removed():
            kvs = Repeated(pair, found.prev)
            return "response_delete_range", {"header": header, "deleted": found.count, "prev_kvs": kvs}


def only_outcome(result: etcd.Done, header: Message) -> Message:
    """Return the response of a put or delete that ran as a transaction of its own."""
    found: Any = result.branches[0].outcomes[0]
    return outcome(found, header)[1]


def transaction(result: etcd.Done, header: Message) -> Message:
    """Return a transaction's response, with nested transactions in place of their operations."""
    taken = {each.branch: each for each in result.branches}

    def branch(index: int, head: Message) -> Message:
        responses = [
            {"response_txn": branch(each.branch, {})}
            if isinstance(each, etcd.Nested)
            else dict([outcome(each, {"revision": each.revision})])
            for each in taken[index].outcomes
        ]
        return {"header": head, "succeeded": taken[index].succeeded, "responses": responses}

    return branch(0, header)


def event(change: etcd.Change, *, with_previous: bool) -> Message:
    previous = pair(change.prev) if with_previous and change.prev else None
    return {"type": None if change.pair.version else "DELETE", "kv": pair(change.pair), "prev_kv": previous}
