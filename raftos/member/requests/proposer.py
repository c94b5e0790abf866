"""Assigns request ids to commands and proposes them in batches.

**Batching.** A small lone write is proposed immediately. Otherwise the writes of each event loop
iteration are combined into one proposal, or those of several iterations if many clients are writing.

**Admission.** Clients' writes wait their turn here (`member/admission.py`). A retry of requests that this
member has applied gets their stored results instead, so it waits for neither the log nor a disk.

**Request ids.** A request id contains its creation time. The state machine deduplicates requests for a
limited period, so it rejects ids older than ten minutes as `expired`. A command without an id gets one here,
stamped with this member's copy of the cluster clock. After a restart, that clock shows the time of the last
applied entry until the member applies a new one. If the log was idle for ten minutes, the member therefore
generates ids that have already expired. Such a command is retried once under a new id:

| an id rejected as `expired`      | result                                                              |
|----------------------------------|---------------------------------------------------------------------|
| came from the client             | the error is returned: only the client knows if it sent it before   |
| was already too old when sent    | it was never applied, so the command is retried under a new id      |
| was not too old when sent        | it may have been applied and then compacted, so it is not retried   |
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

from raftos.consensus.base import Consensus
from raftos.errors import Expired, Fault, NotReady, OutcomeUnknown, RaftosError, Unavailable, error_for
from raftos.member.admission import WRITE_BYTES, AdmissionControl
from raftos.member.requests.batcher import CallBatcher
from raftos.rpc.base import MEMBER, Identity
from raftos.state.access_conditions import OUTDATED
from raftos.state.command import (
    AccessCondition,
    Command,
    Failed,
    Rejected,
    RequestIds,
    are_renewals,
    created_ms,
    decode_result,
    encode_request,
    format_request_id,
    is_ok,
)
from raftos.state.dedup import REJECT_AFTER_MS
from raftos.state.machine import Machine

MAX_LONE_COST = 64
"""The largest write, in commands, that skips the batcher.

Such a write gives up its admission if its client disconnects, although its proposal continues.
"""

Write = tuple[bytes | None, Command]
"""A 16-byte request id, or None to generate one, and its command."""
Outcome = bytes | RaftosError
"""The result of a command: its encoded `Ok`, or an error."""
Settle = Callable[[Command, Sequence[Write], float], Awaitable[None]]
"""Waits until an uploaded file's chunks are stored: (commit command, its batch, deadline).

Raises RaftosError.
"""


class OutdatedAccess(NotReady):
    """A write was not applied, because its access condition no longer held."""


class Proposer:
    """Proposes commands to consensus. All deadlines are `time.monotonic()` seconds."""

    def __init__(self, consensus: Consensus, machine: Machine, admission: AdmissionControl) -> None:
        self._consensus = consensus
        self._machine = machine
        self._admission = admission
        self._renewal_batcher = CallBatcher(consensus.propose)
        self._batcher = CallBatcher(consensus.propose)
        self._lone_write_in_flight = False
        self._ids = RequestIds()

    async def propose(
        self,
        who: Identity,
        writes: Sequence[Write],
        deadline: float,
        condition: AccessCondition | None = None,
    ) -> list[Outcome]:
        """Commit commands, and return one outcome for each, in order."""
        asked_at = time.monotonic()
        now_ms = self._consensus.cluster_time_ms()
        requests = [(client_id or self._ids.mint(now_ms), command) for client_id, command in writes]
        outcomes = await self._propose(who, requests, deadline, condition)
        if any(isinstance(outcome, RaftosError) for outcome in outcomes):
            generated = [index for index, (client_id, _) in enumerate(writes) if client_id is None]
            to_retry = await self._stale_id_indexes(requests, outcomes, generated, asked_at, deadline)
            now_ms = self._consensus.cluster_time_ms()
            for index in to_retry:
                _, command = requests[index]
                requests[index] = (self._ids.mint(now_ms), command)
            if to_retry:
                retried = await self._propose(
                    who, [requests[index] for index in to_retry], deadline, condition
                )
                for index, outcome in zip(to_retry, retried, strict=True):
                    outcomes[index] = outcome
            for index in generated:
                request_id, _ = requests[index]
                outcomes[index] = _with_id(outcomes[index], request_id)
        return outcomes

    async def _propose(
        self,
        who: Identity,
        requests: Sequence[tuple[bytes, Command]],
        deadline: float,
        condition: AccessCondition | None,
    ) -> list[Outcome]:
        encoded = [encode_request(request_id, command, condition) for request_id, command in requests]
        last_id, _ = requests[-1]
        is_retry = self._machine.has_result(last_id)
        try:
            results = self._machine.stored_results(encoded) if is_retry else None
            if not results:
                results = await self._admit_and_propose(who, encoded, deadline)
        except RaftosError as error:
            return [self._admission.explain(error.with_traceback(None))] * len(requests)
        return [result if is_ok(result) else error_of_result(result) for result in results]

    async def _admit_and_propose(self, who: Identity, encoded: list[bytes], deadline: float) -> list[bytes]:
        admission = self._admission
        cost = len(encoded) + sum(map(len, encoded)) // WRITE_BYTES
        admission.count(who, len(encoded))
        if who is MEMBER:
            return await self._propose_encoded(encoded, deadline)
        is_renewal = are_renewals(encoded)
        if is_renewal:
            queue = admission.renewals
            batcher = self._renewal_batcher
        else:
            queue = admission.writes
            batcher = self._batcher
        ticket = queue.request(who.principal, who.connection, cost, deadline)
        is_alone = not self._lone_write_in_flight and not batcher.has_many_callers
        if ticket.is_admitted and cost <= MAX_LONE_COST and is_alone:
            async with ticket:
                return await self._propose_encoded(encoded, deadline)
        await ticket.wait()
        # A proposal continues if its client disconnects, so it keeps its place until it ends.
        return await batcher.call(encoded, deadline, ticket.release, may_wait=not is_renewal)

    async def _propose_encoded(self, encoded: list[bytes], deadline: float) -> list[bytes]:
        if self._lone_write_in_flight:
            return await self._batcher.call(encoded, deadline)
        self._lone_write_in_flight = True
        try:
            return await self._consensus.propose(encoded, deadline)
        finally:
            self._lone_write_in_flight = False

    async def _stale_id_indexes(
        self,
        requests: Sequence[tuple[bytes, Command]],
        outcomes: Sequence[Outcome],
        generated: Sequence[int],
        asked_at: float,
        deadline: float,
    ) -> list[int]:
        """Return the indexes of the requests rejected as expired only because this member's clock was stale.

        Request ids contain a timestamp. `generated` lists the requests whose ids this member generated.
        """
        ids = [request_id for request_id, _ in requests]
        expired = [index for index in generated if isinstance(outcomes[index], Expired)]
        if not all(self._was_too_old(ids[index], asked_at) for index in expired):
            with suppress(Unavailable):
                # Wait until the log entry that advances the cluster clock is applied on this member; the
                # rejection can arrive first.
                await self._consensus.read_barrier(deadline)
        return [index for index in expired if self._was_too_old(ids[index], asked_at)]

    def _was_too_old(self, request_id: bytes, asked_at: float) -> bool:
        """Whether the request id's timestamp was already too old when the request was sent, at `asked_at`."""
        then_ms = self._consensus.cluster_time_ms() - int((time.monotonic() - asked_at) * 1000)
        return created_ms(request_id) < then_ms - REJECT_AFTER_MS


def _with_id(outcome: Outcome, request_id: bytes) -> Outcome:
    """Add the generated request id to an OutcomeUnknown error, so that the client can retry with it."""
    if isinstance(outcome, OutcomeUnknown):
        name = format_request_id(request_id)
        return OutcomeUnknown(f"{outcome.message} (request_id {name})", leader=outcome.leader)
    return outcome


def error_of_result(result: bytes) -> RaftosError:
    """Convert an encoded result other than `Ok` to an error."""
    if result == OUTDATED:
        return OutdatedAccess("this member has not applied the latest changes of access; try another member")
    match decode_result(result):
        case Rejected(code=code, message=message):
            return error_for(code, message)
        case Failed(message=message):
            return Fault(message)
        case ok:
            return Fault(f"{ok!r} is not an error result")


async def settle_uploads(
    settle: Settle, uploads: Mapping[int, Command], batch: Sequence[Write], deadline: float
) -> dict[int, RaftosError]:
    """Wait until the uploads' chunks are replicated, and return the errors of those that fail, by index."""

    async def try_settle(commit: Command) -> RaftosError | None:
        try:
            await settle(commit, batch, deadline)
        except RaftosError as error:
            return error
        return None

    errors = await asyncio.gather(*map(try_settle, uploads.values()))
    return {index: error for index, error in zip(uploads, errors, strict=True) if error}
