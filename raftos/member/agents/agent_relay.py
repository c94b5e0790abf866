"""Relays agent heartbeats to the leader in batches, and long-polls for updates.

The relay persists nothing and proposes nothing. Heartbeats from many agents go to the leader in one message:
immediately if one of them reports a change, such as a finished task, and otherwise after a short delay. The
reply holds one response per heartbeat. While two messages are in flight, further heartbeats queue.

**Long polling.** An agent may let its response be delayed (`wait_ms`). The leader has already granted the
lease by then, and sends later updates to the member that holds the response (`receive_updates`), which
releases it. A lost update is repeated after the next heartbeat, because the leader compares full lists.

If the leader is lost, heartbeats are retried at its successor until the agent's deadline.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import lru_cache

import msgspec
from prometheus_client import Metric

from raftos.consensus.base import Consensus
from raftos.errors import UNDECODABLE, Denied, InvalidInput, NoQuorum, RaftosError, Unavailable
from raftos.member.health.reports import Machines
from raftos.rpc.agents import MAX_HELD, MAX_WAIT_MS, AgentCall, Heartbeat, HeartbeatResponse
from raftos.rpc.base import Identity
from raftos.state.domains.tasks import task_of
from raftos.state.limits import check_count, check_name, check_number

ASK = b"agents"
"""Prefix of the peer message that carries heartbeats to the leader; a space and the heartbeats follow."""
UPDATES_PREFIX = b"news"
"""Prefix of the peer message in which the leader sends updates for long-polling agents."""
BATCH_DELAY_S = 0.05
BUSY_BATCH_DELAY_S = 0.005
"""How long the heartbeat of an agent with tasks may wait to be batched.

The delay is shorter than for idle agents, because an agent receives no task updates while its heartbeat
waits.
"""
RETRY_S = 0.05
LEADER_TIMEOUT_S = 2.0
MAX_IN_FLIGHT = 2
MAX_BATCH_HEARTBEATS = 500
"""Maximum heartbeats in one message to the leader."""
MAX_ID_BYTES = 256
CALL_EXPIRY_S = 0.5
"""An RPC queued for an agent expires after this long; a caller that is still waiting has resent it."""
MAX_QUEUED_CALLS = 256
MAX_QUEUED_BYTES = 8 << 20
INTERACTIVE_S = 5.0
"""After an RPC to an agent, its heartbeats skip batching for this long, because more RPCs are likely."""

_held_task_of = lru_cache(maxsize=4_096)(task_of)
"""`task_of` for the names in heartbeats, each of which repeats all of its agent's tasks."""

HeartbeatHandler = Callable[[Sequence[Heartbeat], str], Awaitable[list[HeartbeatResponse]]]
"""The leader's heartbeat handler: (heartbeats, relaying member's id) -> one response each.

Raises Unavailable if the member is not the leader.
"""

_encode = msgspec.msgpack.Encoder().encode
_decode_heartbeats = msgspec.msgpack.Decoder(list[Heartbeat]).decode
_decode_responses = msgspec.msgpack.Decoder(list[HeartbeatResponse]).decode
_decode_updates = msgspec.msgpack.Decoder(list[tuple[str, HeartbeatResponse]]).decode


class CallQueue:
    """The RPCs to deliver in an agent's next heartbeat response. Callers resend any that are dropped."""

    def __init__(self) -> None:
        self.calls: dict[str, tuple[float, AgentCall]] = {}
        self.removal: asyncio.TimerHandle | None = None

    def put(self, call: AgentCall, now_s: float) -> None:
        """Queue a call until it expires, or drop it if the queue is full."""
        queued_bytes = sum(len(each.body) for _, each in self.calls.values())
        if len(self.calls) < MAX_QUEUED_CALLS and queued_bytes < MAX_QUEUED_BYTES:
            self.calls[call.id] = now_s + CALL_EXPIRY_S, call

    def take(self, now_s: float) -> tuple[AgentCall, ...]:
        """Empty the queue, and return the calls that have not expired."""
        calls, self.calls = self.calls, {}
        return tuple(call for expiry_s, call in calls.values() if now_s < expiry_s)


class PendingHeartbeat(msgspec.Struct, eq=False):
    """A heartbeat in flight, with futures for the leader's response and for a later update."""

    sync: Heartbeat
    answered: asyncio.Future[HeartbeatResponse]
    update: asyncio.Future[HeartbeatResponse]
    is_urgent: bool = False

    def batch_delay_s(self) -> float:
        """Return how long this heartbeat may be delayed to batch it with others."""
        sync = self.sync
        if self.is_urgent or sync.ends or sync.starts or sync.about or not sync.wait_ms:
            return 0.0
        return BUSY_BATCH_DELAY_S if sync.held else BATCH_DELAY_S


class AgentRelay:
    """Relays the heartbeats of the agents connected to one member. Use it only on the event loop."""

    def __init__(
        self, member_id: str, consensus: Consensus, cluster_id: str = "", secret_ids: tuple[str, ...] = ()
    ) -> None:
        self._member_id = member_id
        self._cluster_id = cluster_id
        self.secret_ids = secret_ids
        self._consensus = consensus
        self._handler: HeartbeatHandler | None = None
        self._machines: Callable[[], Machines] | None = None
        self._metrics: Callable[[], Iterable[Metric]] | None = None
        self._waiting: dict[str, PendingHeartbeat] = {}
        """Each connected agent's latest heartbeat, by agent id."""
        self._queues: dict[str, CallQueue] = {}
        self._just_freed: set[str] = set()
        """The agents whose last heartbeat reported an end. They get no task until their next is relayed."""
        self._unsent: list[PendingHeartbeat] = []
        self._in_flight: set[asyncio.Task[None]] = set()
        self._flush_timer: asyncio.TimerHandle | None = None
        self._due_s = 0.0

    def led_by(self, handler: HeartbeatHandler, machines: Callable[[], Machines]) -> None:
        """Set the heartbeat handler and the source of node information, for use while this member leads."""
        self._handler = handler
        self._machines = machines

    def set_metrics_source(self, source: Callable[[], Iterable[Metric]]) -> None:
        """Set the function that collects the scheduler's metrics."""
        self._metrics = source

    def machines(self) -> Machines:
        """Return the scheduler's view of the nodes; empty unless this member is the leader."""
        return self._machines() if self._machines else Machines()

    def metrics(self) -> Iterable[Metric]:
        """Return the scheduler's metrics for nodes and tasks."""
        return self._metrics() if self._metrics else ()

    async def sync(self, sync: Heartbeat, who: Identity, deadline: float) -> HeartbeatResponse:
        """Relay an agent's heartbeat to the leader, and return the response.

        Raises InvalidInput, NoQuorum if no leader responds in time, and Denied if the token belongs to
        another agent.
        """
        if who.role == "agent" and who.name != sync.agent:
            raise Denied(
                "this token belongs to another node; create a join token with `raftos token create --role "
                "agent`"
            )
        check_heartbeat(sync)
        loop = asyncio.get_running_loop()
        answer_at = loop.time() + self._hold_s(sync)  # The long poll includes time without a leader.
        is_urgent = sync.agent in self._queues or sync.agent in self._just_freed
        pending = PendingHeartbeat(sync, loop.create_future(), loop.create_future(), is_urgent)
        if sync.ends:
            self._just_freed.add(sync.agent)
        else:
            self._just_freed.discard(sync.agent)
        self._release(sync.agent, HeartbeatResponse())
        self._waiting[sync.agent] = pending
        self._unsent.append(pending)
        self._flush_within(pending.batch_delay_s())
        try:
            async with asyncio.timeout_at(loop.time() + deadline - time.monotonic()):
                response = await pending.answered
        except TimeoutError:
            raise NoQuorum("no leader is responding; a majority of the members cannot be reached") from None
        finally:
            if pending.answered.cancelled() and self._waiting.get(sync.agent) is pending:
                del self._waiting[sync.agent]
        queue = self._queues.get(sync.agent)
        # No update confirms an end whose commit is still in flight, so the agent must ask again.
        if sync.wait_ms and not sync.ends and not response.brings_news() and not (queue and queue.calls):
            await asyncio.wait([pending.update], timeout=max(0.0, answer_at - loop.time()))
        if self._waiting.get(sync.agent) is pending:
            del self._waiting[sync.agent]
        response = msgspec.structs.replace(response, cluster_id=self._cluster_id, secret_ids=self.secret_ids)
        if response.refused:  # The calls and updates for this id may be meant for another process.
            return response
        if queue := self._queues.get(sync.agent):
            response = msgspec.structs.replace(response, errands=queue.take(loop.time()))
        return merge_update(response, pending.update.result()) if pending.update.done() else response

    def _hold_s(self, sync: Heartbeat) -> float:
        """Return how long a response may be held for updates.

        A lease that the leader holds is lost in its crash, and the agent's previous one is two polls old.
        So the leader polls for half as long, which leaves these agents as much time for the election.
        """
        wait_s = sync.wait_ms / 1000
        if not sync.held:
            return wait_s
        status = self._consensus.status()
        may_fail_over = status.leader_id == self._member_id and len(status.voters) > 1
        return wait_s / 2 if may_fail_over else wait_s

    def _release(self, agent_id: str, update: HeartbeatResponse) -> None:
        """End the agent's long poll, if it has one, with this update."""
        pending = self._waiting.get(agent_id)
        if pending is not None and not pending.update.done():
            pending.update.set_result(update)

    # Sending heartbeats to the leader

    def _flush_within(self, delay_s: float) -> None:
        """Schedule the next batch of heartbeats to be sent within `delay_s`."""
        if len(self._in_flight) >= MAX_IN_FLIGHT:
            return  # The next batch of heartbeats is sent when a batch in flight completes.
        loop = asyncio.get_running_loop()
        due_s = loop.time() + delay_s
        if self._flush_timer is not None:
            if self._due_s <= due_s:
                return
            self._flush_timer.cancel()
        # Schedule even a zero delay, so that heartbeats from the same loop iteration share a batch.
        self._due_s = due_s
        self._flush_timer = loop.call_later(delay_s, self._flush)

    def _flush(self) -> None:
        """Start sending the oldest queued heartbeats to the leader, as one batch."""
        self._flush_timer = None
        batch = self._unsent[:MAX_BATCH_HEARTBEATS]
        self._unsent = self._unsent[MAX_BATCH_HEARTBEATS:]
        batch = [pending for pending in batch if not pending.answered.done()]
        if batch:
            task = asyncio.get_running_loop().create_task(self._send_batch(batch), name="agents")
            self._in_flight.add(task)
            task.add_done_callback(self._on_batch_done)

    def _on_batch_done(self, task: asyncio.Task[None]) -> None:
        self._in_flight.discard(task)
        if self._unsent:
            self._flush_within(min(pending.batch_delay_s() for pending in self._unsent))

    async def _send_batch(self, batch: list[PendingHeartbeat]) -> None:
        """Send heartbeats to the leader, and complete each with its response, or requeue it."""
        try:
            responses = await self._request_leader([pending.sync for pending in batch])
        except RaftosError:
            # No leader, or it is not ready yet: requeue the heartbeats that have not timed out.
            await asyncio.sleep(RETRY_S)
            self._unsent = [pending for pending in batch if not pending.answered.done()] + self._unsent
            return
        for pending, answer in zip(batch, responses, strict=True):
            if not pending.answered.done():
                pending.answered.set_result(answer)

    async def _request_leader(self, heartbeats: list[Heartbeat]) -> list[HeartbeatResponse]:
        """Return the leader's responses to the heartbeats. Raises NoQuorum if the leader changes."""
        leader_id = self._consensus.status().leader_id
        if leader_id is None:
            raise NoQuorum("no leader is known")
        if leader_id == self._member_id:
            return await self._handle_as_leader(heartbeats, self._member_id)
        request = asyncio.create_task(
            self._consensus.ask(leader_id, b"%b %b" % (ASK, _encode(heartbeats)), LEADER_TIMEOUT_S)
        )
        try:
            # Watch for a leader change: a hung leader keeps its connections open, so the request to it would
            # otherwise end only at its timeout.
            while self._consensus.status().leader_id in {leader_id, None}:
                await asyncio.wait([request], timeout=RETRY_S)
                if request.done():
                    return _decode_responses(request.result())
        finally:
            request.cancel()
        raise NoQuorum("the leader has changed")

    async def _handle_as_leader(self, heartbeats: list[Heartbeat], via: str) -> list[HeartbeatResponse]:
        if self._handler is None:
            raise Unavailable("this member is not the leader yet")
        return await self._handler(heartbeats, via)

    # Messages from other members

    async def receive(self, peer_id: str, body: bytes) -> bytes:
        """Handle heartbeats relayed by another member. Raises Unavailable if this member is not the
        leader.
        """
        try:
            heartbeats = _decode_heartbeats(body)
        except UNDECODABLE as error:
            raise InvalidInput(f"this version cannot decode the agent heartbeats: {error}") from error
        return _encode(await self._handle_as_leader(heartbeats, peer_id))

    async def receive_updates(self, _peer_id: str, body: bytes) -> bytes:
        """Deliver the leader's updates to the agents that are long-polling at this member."""
        try:
            self.notify(_decode_updates(body))
        except UNDECODABLE as error:
            raise InvalidInput(f"this version cannot decode the agent updates: {error}") from error
        return b""

    def notify(self, updates: list[tuple[str, HeartbeatResponse]]) -> None:
        """Deliver updates, keyed by agent id. An agent not waiting here gets them after its next
        heartbeat.
        """
        for agent_id, response in updates:
            for call in response.errands:
                self._enqueue(agent_id, call)
            self._release(agent_id, response)

    def _enqueue(self, agent_id: str, call: AgentCall) -> None:
        """Queue a call for the agent's next heartbeat response, and mark the agent as interactive."""
        loop = asyncio.get_running_loop()
        queue = self._queues.setdefault(agent_id, CallQueue())
        queue.put(call, loop.time())
        if queue.removal is not None:
            queue.removal.cancel()
        queue.removal = loop.call_later(INTERACTIVE_S, self._queues.pop, agent_id)

    def close(self) -> None:
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        for task in self._in_flight:
            task.cancel()


def check_heartbeat(sync: Heartbeat) -> None:
    """Raise InvalidInput if a heartbeat is malformed or exceeds a limit."""
    check_name("agent", sync.agent, MAX_ID_BYTES)
    check_number("wait_ms", sync.wait_ms, 0, MAX_WAIT_MS)
    for what, items in (("attempts", sync.held), ("starts", sync.starts), ("ends", sync.ends)):
        check_count(what, len(items), 0, MAX_HELD)
        for item in items:
            try:
                _held_task_of(item.task)
            except ValueError:
                raise InvalidInput(f"{item.task!r} is not a task id, such as 812 or 812.17") from None


def merge_update(response: HeartbeatResponse, update: HeartbeatResponse) -> HeartbeatResponse:
    """Merge a later update into a heartbeat response."""
    return msgspec.structs.replace(
        response,
        assigned=response.assigned + update.assigned,
        granted=response.granted + update.granted,
        stop=response.stop + update.stop,
    )
