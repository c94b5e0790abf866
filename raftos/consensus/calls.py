"""Futures for a member's calls into its own Raft core, and the splitting of large proposals.

Each call is a future, which the Raft core returns with the result to identify the call. A long list of
requests is split into several proposals, whose results are merged. A `LeaderCall` encodes a leader-only
operation (a leadership transfer or membership change), so that any member can forward it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Sequence
from typing import Any, cast

import msgspec

from raftos.consensus.configuration import Change
from raftos.consensus.raft.proposals import MAX_BATCH_BYTES, MAX_BATCH_REQUESTS, MAX_PROPOSAL_BYTES
from raftos.errors import NoQuorum, NotReady, OutcomeUnknown, Overloaded, RaftosError


class Handover(msgspec.Struct, frozen=True, array_like=True, tag="transfer"):
    """A request to the leader to transfer leadership."""

    target_id: str | None


LeaderCall = Handover | Change


def encode_call(call: LeaderCall, timeout_s: float) -> bytes:
    return msgspec.msgpack.encode((call, timeout_s))


def decode_call(body: bytes) -> tuple[LeaderCall, float]:
    """Decode a leader call and its timeout in seconds. Raises `msgspec.MsgspecError`."""
    return msgspec.msgpack.decode(body, type=tuple[LeaderCall, float])


class PendingCalls:
    """The futures of one member's pending calls into its Raft core, such as proposals and reads."""

    def __init__(self) -> None:
        self._open: set[asyncio.Future[Any]] = set()
        self._closed = False

    @property
    def is_empty(self) -> bool:
        return not self._open

    def new(self) -> asyncio.Future[Any]:
        """Create a call's future. Raises NotReady if the member is stopping, as it would never complete."""
        if self._closed:
            raise NotReady("this member is shutting down permanently; try another member")
        call: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._open.add(call)
        return call

    def end(self, ended: Sequence[tuple[Hashable, object]]) -> None:
        """Complete the futures of finished calls, each with its result or error."""
        for token, value in ended:
            call: Any = token
            self._open.discard(call)
            if call.done():
                continue
            if isinstance(value, RaftosError):
                call.set_exception(value)
            else:
                call.set_result(value)

    def abandon(self) -> None:
        """Fail all pending calls with OutcomeUnknown and reject new ones, because the member is stopping."""
        self._closed = True
        for call in self._open:
            if not call.done():
                call.set_exception(OutcomeUnknown("this member stopped; retry at another member"))


def merge_results(outcomes: Sequence[list[bytes] | BaseException]) -> list[bytes]:
    """Concatenate the results of a proposal that was split into several log entries.

    Raises NoQuorum or Overloaded if no part was proposed, and OutcomeUnknown after any other failure.
    """
    failures = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
    if not failures:
        return [result for results in outcomes for result in cast("list[bytes]", results)]
    if len(failures) == len(outcomes) and all(isinstance(each, NoQuorum | Overloaded) for each in failures):
        raise failures[0]
    raise OutcomeUnknown(
        "some of these writes may be applied and others not; retry them with the same request ids"
    ) from failures[0]


def chunks(requests: Sequence[bytes]) -> list[Sequence[bytes]]:
    """Split a list of requests into parts that each fit into one log entry."""
    if len(requests) <= MAX_BATCH_REQUESTS and sum(map(len, requests)) <= MAX_PROPOSAL_BYTES:
        return [requests]
    chunks: list[Sequence[bytes]] = []
    chunk: list[bytes] = []
    size = 0
    for request in requests:
        if chunk and (len(chunk) == MAX_BATCH_REQUESTS or size + len(request) > MAX_BATCH_BYTES):
            chunks.append(chunk)
            chunk = []
            size = 0
        chunk.append(request)
        size += len(request)
    return [*chunks, chunk]
