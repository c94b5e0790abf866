"""Assigns request ids to commands and proposes them in batches.

**One proposal for many.** A lone write leaves at once; while it is under way others gather, and those of one
turn of the event loop become one proposal.

**Request ids.** A command that came without an id gets one here, made of this member's idea of cluster time.
That may have stood still: a member that starts has the time of the last entry it applied. If the cluster
had nothing to agree on for ten minutes, its ids are too old until the entry with the first of them sets its
clock. Such a command is sent once more under a new id:

| an id that was refused as `expired` | then                                                             |
|-------------------------------------|------------------------------------------------------------------|
| came from the client                | the client hears of it: it alone knows whether it sent it before |
| was too old when it was sent        | it was never taken: the command goes under a new one             |
| was not too old when it was sent    | it may have been taken, and forgotten since: nothing is repeated |
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

from raftos.consensus.base import Consensus
from raftos.errors import Expired, Fault, OutcomeUnknown, RaftosError, Unavailable, error_for
from raftos.member.requests.batcher import CallBatcher
from raftos.state.command import (
    Command,
    Failed,
    Rejected,
    RequestIds,
    created_ms,
    decode_result,
    encode_request,
    format_request_id,
    is_ok,
)
from raftos.state.dedup import REFUSED_AFTER_MS

Write = tuple[bytes | None, Command]
"""A command with its 16-byte request id, or None to have one made."""
Outcome = bytes | RaftosError
"""An encoded `Ok`, or the reason why there is none."""
Settle = Callable[[Command, Sequence[Write], float], Awaitable[None]]
"""Given a commit, its batch and a deadline, waits until its chunks are stored. Raises RaftosError."""


class Proposer:
    """All deadlines are `time.monotonic()` seconds."""

    def __init__(self, consensus: Consensus) -> None:
        self._consensus = consensus
        self._batcher = CallBatcher(consensus.propose)
        self._alone = False
        self._ids = RequestIds()

    async def propose(self, writes: Sequence[Write], deadline: float) -> list[Outcome]:
        """Agree on commands; one outcome for each, in order."""
        asked_at = time.monotonic()
        now_ms = self._consensus.cluster_time_ms()
        requests = [(given or self._ids.mint(now_ms), command) for given, command in writes]
        outcomes = await self._propose(requests, deadline)
        if any(isinstance(outcome, RaftosError) for outcome in outcomes):
            made = [place for place, (given, _) in enumerate(writes) if given is None]
            again = await self._outdated(requests, outcomes, made, asked_at, deadline)
            now_ms = self._consensus.cluster_time_ms()
            for place in again:
                requests[place] = (self._ids.mint(now_ms), requests[place][1])
            if again:
                renewed = await self._propose([requests[place] for place in again], deadline)
                for place, outcome in zip(again, renewed, strict=True):
                    outcomes[place] = outcome
            for place in made:
                outcomes[place] = _with_id(outcomes[place], requests[place][0])
        return outcomes

    async def _propose(self, requests: Sequence[tuple[bytes, Command]], deadline: float) -> list[Outcome]:
        encoded = [encode_request(*request) for request in requests]
        try:
            results = await self._proposed(encoded, deadline)
        except RaftosError as error:
            return [error] * len(requests)
        return [result if is_ok(result) else refusal_of(result) for result in results]

    async def _proposed(self, encoded: list[bytes], deadline: float) -> list[bytes]:
        if self._alone:
            return await self._batcher.call(encoded, deadline)
        self._alone = True
        try:
            return await self._consensus.propose(encoded, deadline)
        finally:
            self._alone = False

    async def _outdated(
        self,
        requests: Sequence[tuple[bytes, Command]],
        outcomes: Sequence[Outcome],
        made: Sequence[int],
        asked_at: float,
        deadline: float,
    ) -> list[int]:
        """The places of those `made` here that were refused because this member's clock had stood still."""
        refused = [place for place in made if isinstance(outcomes[place], Expired)]
        if not all(self._was_too_old(requests[place][0], asked_at) for place in refused):
            with suppress(Unavailable):
                await self._consensus.read_barrier(deadline)  # The answer may be here before the entry.
        return [place for place in refused if self._was_too_old(requests[place][0], asked_at)]

    def _was_too_old(self, request_id: bytes, asked_at: float) -> bool:
        """Whether an id would have been refused at `asked_at` already, by the clock as it is now."""
        then_ms = self._consensus.cluster_time_ms() - int((time.monotonic() - asked_at) * 1000)
        return created_ms(request_id) < then_ms - REFUSED_AFTER_MS


def _with_id(outcome: Outcome, request_id: bytes) -> Outcome:
    """An outcome that stays unknown names the id made here, for whoever sends the command again."""
    if isinstance(outcome, OutcomeUnknown):
        name = format_request_id(request_id)
        return OutcomeUnknown(f"{outcome.message} (request_id {name})", leader=outcome.leader)
    return outcome


def refusal_of(result: bytes) -> RaftosError:
    """The error that an encoded result other than `Ok` stands for."""
    match decode_result(result):
        case Rejected(code=code, message=message):
            return error_for(code, message)
        case Failed(message=message):
            return Fault(message)
        case ok:
            return Fault(f"{ok!r} is not a refusal")


async def unsettled(
    settle: Settle, uploads: Mapping[int, Command], batch: Sequence[Write], deadline: float
) -> dict[int, RaftosError]:
    """The uploads of which too few copies are to be had, and why."""

    async def tried(commit: Command) -> RaftosError | None:
        try:
            await settle(commit, batch, deadline)
        except RaftosError as error:
            return error
        return None

    found = await asyncio.gather(*map(tried, uploads.values()))
    return {place: error for place, error in zip(uploads, found, strict=True) if error}
