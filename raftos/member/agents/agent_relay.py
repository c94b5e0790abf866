"""Relays agent heartbeats to the leader in batches, and long-polls for updates.

Nothing of it is kept, and nothing enters the log here. The syncs of many agents go to the leader together: at
once if one of them brings news, such as a task that ended, else after a moment. One message brings them, and
one answer has an answer for each. While two messages are under way the next one gathers.

**Waiting.** An agent may let its answer wait (`wait_ms`). The leader has given its lease by then; what
happens meanwhile it tells the member where the agent waits (`hear_news`), and the agent has it a moment
later. What is lost on that way the agent hears with its next sync, as the leader compares whole lists.

If the leader is gone, the next one is asked as soon as it is known, until the agent's time is over.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence

import msgspec
from prometheus_client import Metric

from raftos.consensus.base import Consensus
from raftos.errors import UNDECODABLE, Denied, InvalidInput, NoQuorum, RaftosError, Unavailable
from raftos.member.health.reports import Machines
from raftos.rpc.agents import MAX_HELD, MAX_WAIT_MS, Errand, Sync, Told
from raftos.rpc.base import Identity
from raftos.state.domains.tasks import task_of
from raftos.state.limits import check_count, check_name, check_number

ASK = b"agents"
"""What a member's message to the leader begins with; a space and the syncs follow."""
NEWS = b"news"
"""What the leader's message to a member begins with."""
GATHER_S = 0.05
HOLDING_GATHER_S = 0.005
"""The same for agents with tasks: until they are back at the desk, news cannot reach them."""
RETRY_S = 0.05
ANSWER_S = 2.0
MOST_UNDER_WAY = 2
MOST_TOGETHER = 500
"""Syncs in one message."""
MAX_ID_BYTES = 256
CALL_EXPIRY_S = 0.5
"""A call that is still wanted after this long has been sent again."""
MAX_QUEUED_CALLS = 256
MAX_QUEUED_BYTES = 8 << 20
INTERACTIVE_S = 5.0
"""After a call, an agent's heartbeats skip batching for this long: more calls are likely."""

Answer = Callable[[Sequence[Sync], str], Awaitable[list[Told]]]
"""`answer(syncs, member_id)` is the leader's: one for each sync. Raises Unavailable if it does not lead."""

_encode = msgspec.msgpack.Encoder().encode
_decode_syncs = msgspec.msgpack.Decoder(list[Sync]).decode
_decode_told = msgspec.msgpack.Decoder(list[Told]).decode
_decode_news = msgspec.msgpack.Decoder(list[tuple[str, Told]]).decode


class CallQueue:
    """The calls for one agent that wait for its next heartbeat. Callers resend those that are dropped."""

    def __init__(self) -> None:
        self.calls: dict[str, tuple[float, Errand]] = {}
        self.removal: asyncio.TimerHandle | None = None

    def put(self, call: Errand, now_s: float) -> None:
        queued_bytes = sum(len(each.body) for _, each in self.calls.values())
        if len(self.calls) < MAX_QUEUED_CALLS and queued_bytes < MAX_QUEUED_BYTES:
            self.calls[call.id] = now_s + CALL_EXPIRY_S, call

    def take(self, now_s: float) -> tuple[Errand, ...]:
        calls, self.calls = self.calls, {}
        return tuple(call for expiry_s, call in calls.values() if now_s < expiry_s)


class Waiting(msgspec.Struct, eq=False):
    """A sync on its way: the leader's answer, and what has happened since."""

    sync: Sync
    answered: asyncio.Future[Told]
    news: asyncio.Future[Told]
    is_interactive: bool = False

    def gather_s(self) -> float:
        """How long it may wait for others on the way to the leader."""
        sync = self.sync
        if self.is_interactive or sync.ends or sync.starts or sync.about or not sync.wait_ms:
            return 0.0
        return HOLDING_GATHER_S if sync.held else GATHER_S


class AgentRelay:
    """The desk of one member. It belongs to the event loop."""

    def __init__(self, member_id: str, consensus: Consensus, cluster_id: str = "") -> None:
        self._member_id = member_id
        self._cluster_id = cluster_id
        self._consensus = consensus
        self._answer: Answer | None = None
        self.machines: Callable[[], Machines] = Machines
        """What this member knows of them; nothing unless it leads."""
        self.metrics: Callable[[], Iterable[Metric]] = tuple
        """The scheduler's metrics for nodes and tasks."""
        self._waiting: dict[str, Waiting] = {}
        """The last sync of each agent here, by the agent's id."""
        self._queues: dict[str, CallQueue] = {}
        self._next: list[Waiting] = []
        self._under_way: set[asyncio.Task[None]] = set()
        self._soon: asyncio.TimerHandle | None = None
        self._due_s = 0.0

    def led_by(self, answer: Answer, machines: Callable[[], Machines]) -> None:
        """Set what answers while this member leads, and what it knows of the machines."""
        self._answer = answer
        self.machines = machines

    async def sync(self, sync: Sync, who: Identity, deadline: float) -> Told:
        """The answer to an agent. Raises InvalidInput, and NoQuorum where no leader answers in time.

        Raises Denied for one that reports for another.
        """
        if who.role == "agent" and who.name != sync.agent:
            raise Denied(
                "this token belongs to another node; create a join token with `raftos token create --role "
                "agent`"
            )
        check_sync(sync)
        loop = asyncio.get_running_loop()
        answer_at = loop.time() + sync.wait_ms / 1000  # Time spent waiting for a leader counts.
        waiting = Waiting(sync, loop.create_future(), loop.create_future(), sync.agent in self._queues)
        self._release(sync.agent, Told())
        self._waiting[sync.agent] = waiting
        self._next.append(waiting)
        self._hand_over_within(waiting.gather_s())
        try:
            async with asyncio.timeout_at(loop.time() + deadline - time.monotonic()):
                told = await waiting.answered
        except TimeoutError:
            raise NoQuorum("no leader is responding; a majority of the members cannot be reached") from None
        finally:
            if waiting.answered.cancelled() and self._waiting.get(sync.agent) is waiting:
                del self._waiting[sync.agent]
        queue = self._queues.get(sync.agent)
        if sync.wait_ms and not told.brings_news() and not (queue and queue.calls):
            await asyncio.wait([waiting.news], timeout=max(0.0, answer_at - loop.time()))
        if self._waiting.get(sync.agent) is waiting:
            del self._waiting[sync.agent]
        if queue := self._queues.get(sync.agent):
            told = msgspec.structs.replace(told, errands=queue.take(loop.time()))
        told = msgspec.structs.replace(told, cluster_id=self._cluster_id)
        return merged(told, waiting.news.result()) if waiting.news.done() else told

    def _release(self, agent_id: str, news: Told) -> None:
        """Let the answer that waits go, if there is one, and bring this."""
        waiting = self._waiting.get(agent_id)
        if waiting is not None and not waiting.news.done():
            waiting.news.set_result(news)

    # To the leader

    def _hand_over_within(self, gather_s: float) -> None:
        if len(self._under_way) >= MOST_UNDER_WAY:
            return  # The next one goes when one of them is back.
        loop = asyncio.get_running_loop()
        due_s = loop.time() + gather_s
        if self._soon is not None:
            if self._due_s <= due_s:
                return
            self._soon.cancel()
        # Not at once even then: what arrives in the same turn of the loop goes together.
        self._due_s = due_s
        self._soon = loop.call_later(gather_s, self._hand_over)

    def _hand_over(self) -> None:
        self._soon = None
        batch, self._next = self._next[:MOST_TOGETHER], self._next[MOST_TOGETHER:]
        batch = [waiting for waiting in batch if not waiting.answered.done()]
        if batch:
            task = asyncio.get_running_loop().create_task(self._ask(batch), name="agents")
            self._under_way.add(task)
            task.add_done_callback(self._is_back)

    def _is_back(self, task: asyncio.Task[None]) -> None:
        self._under_way.discard(task)
        if self._next:
            self._hand_over_within(min(waiting.gather_s() for waiting in self._next))

    async def _ask(self, batch: list[Waiting]) -> None:
        try:
            told = await self._ask_leader([waiting.sync for waiting in batch])
        except RaftosError:
            # Nobody leads, or not for long enough: they are asked for again, while their agents have time.
            await asyncio.sleep(RETRY_S)
            self._next = [waiting for waiting in batch if not waiting.answered.done()] + self._next
            return
        for waiting, answer in zip(batch, told, strict=True):
            if not waiting.answered.done():
                waiting.answered.set_result(answer)

    async def _ask_leader(self, syncs: list[Sync]) -> list[Told]:
        leader_id = self._consensus.status().leader_id
        if leader_id is None:
            raise NoQuorum("no leader is known")
        if leader_id == self._member_id:
            return await self._answered(syncs, self._member_id)
        request = asyncio.create_task(
            self._consensus.ask(leader_id, b"%b %b" % (ASK, _encode(syncs)), ANSWER_S)
        )
        try:
            # A frozen leader keeps its connections open, so the request would only end with its timeout.
            while self._consensus.status().leader_id in {leader_id, None}:
                await asyncio.wait([request], timeout=RETRY_S)
                if request.done():
                    return _decode_told(request.result())
        finally:
            request.cancel()
        raise NoQuorum("the leader has changed")

    async def _answered(self, syncs: list[Sync], via: str) -> list[Told]:
        if self._answer is None:
            raise Unavailable("this member is not the leader yet")
        return await self._answer(syncs, via)

    # From other members

    async def receive(self, peer_id: str, body: bytes) -> bytes:
        """Answer the agents of another member. Raises Unavailable where this member does not lead."""
        try:
            syncs = _decode_syncs(body)
        except UNDECODABLE as error:
            raise InvalidInput(f"this version cannot decode the agent heartbeats: {error}") from error
        return _encode(await self._answered(syncs, peer_id))

    async def receive_updates(self, _peer_id: str, body: bytes) -> bytes:
        """The leader has news for agents that wait here."""
        try:
            self.notify(_decode_news(body))
        except UNDECODABLE as error:
            raise InvalidInput(f"this version cannot decode the agent updates: {error}") from error
        return b""

    def notify(self, news: list[tuple[str, Told]]) -> None:
        """Bring agents, by their ids, what happened; who does not wait here hears it with the next sync."""
        for agent_id, told in news:
            for call in told.errands:
                self._enqueue(agent_id, call)
            self._release(agent_id, told)

    def _enqueue(self, agent_id: str, call: Errand) -> None:
        loop, queue = asyncio.get_running_loop(), self._queues.setdefault(agent_id, CallQueue())
        queue.put(call, loop.time())
        if queue.removal is not None:
            queue.removal.cancel()
        queue.removal = loop.call_later(INTERACTIVE_S, self._queues.pop, agent_id)

    def close(self) -> None:
        if self._soon is not None:
            self._soon.cancel()
        for task in self._under_way:
            task.cancel()


def check_sync(sync: Sync) -> None:
    """Raises InvalidInput for what no agent says."""
    check_name("agent", sync.agent, MAX_ID_BYTES)
    check_number("wait_ms", sync.wait_ms, 0, MAX_WAIT_MS)
    for what, items in (("attempts", sync.held), ("starts", sync.starts), ("ends", sync.ends)):
        check_count(what, len(items), 0, MAX_HELD)
        for item in items:
            try:
                task_of(item.task)
            except ValueError:
                raise InvalidInput(f"{item.task!r} is not a task id, such as 812 or 812.17") from None


def merged(told: Told, news: Told) -> Told:
    """An answer, and what has happened since it was given."""
    return msgspec.structs.replace(
        told,
        assigned=told.assigned + news.assigned,
        granted=told.granted + news.granted,
        stop=told.stop + news.stop,
    )
