"""Runs a member's requests to `alarm_webhook` and `heartbeat_url`, and serves `alarms.test`.

Observing, posting and the heartbeat are separate jobs, so a receiver that hangs delays nothing else.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

import msgspec
import structlog

from raftos.common.background import Jobs
from raftos.config import Config
from raftos.consensus.base import Consensus, Role
from raftos.errors import UNDECODABLE, RaftosError
from raftos.member.health.alarms import LEADERLESS, RECEIVER_FAILING
from raftos.member.health.monitor import ClusterMonitor, wall_ms
from raftos.member.health.notify.changes import HOLD_S, Change, ChangeTracker, Observation
from raftos.member.health.notify.messages import TEST, encode_message
from raftos.member.health.notify.receiver import TIMEOUT_S, Receiver
from raftos.rpc.base import Identity
from raftos.rpc.cluster import TEST_WEBHOOK, Alarm, SendTestMessage, WebhookResult, WebhookResults

SENT_REQUEST = b"alarms-sent"
TEST_REQUEST = b"alarms-test"
ASK_TIMEOUT_S = 1.0
"""A frozen member delays each message by this much."""
CHECK_S = 2.0
"""How often the jobs look for something to send, and the first pause after a failure."""
SHARE_S = 4.0
"""How often the records are shared while an alarm is active, because a member that restarts has none."""
NEXT_MESSAGE_S = 1.0
"""Slack accepts one message per second."""
MAX_PAUSE_S = 300.0
"""The longest backoff, and so the longest delay once a receiver works again."""
RETRY_FOR_MS = 3_600_000
"""A message is dropped after this long, because a receiver that times out may be posting every retry."""
HEARTBEAT_S = 60.0
"""The shortest period that services such as healthchecks.io expect."""

_log = structlog.get_logger(__name__)


class _Sent(msgspec.Struct, frozen=True):
    """What two members exchange."""

    changes: list[Change]
    has_leader: bool


class AlarmNotifier:
    """`name_of` returns a member's name by its id."""

    def __init__(
        self, config: Config, consensus: Consensus, monitor: ClusterMonitor, name_of: Callable[[str], str]
    ) -> None:
        self._config = config
        self._consensus = consensus
        self._monitor = monitor
        self._name_of = name_of
        self._webhook = Receiver("alarm_webhook", config.alarm_webhook) if config.alarm_webhook else None
        self._heartbeat = Receiver("heartbeat_url", config.heartbeat_url) if config.heartbeat_url else None
        self._tracker = ChangeTracker(config.lagging_after_ms / 1000)
        self._pause_s = CHECK_S
        self._retry_at_s = 0.0
        self._share_at_s = 0.0
        self._healthy_since_s = math.inf
        """Since when this member has led a cluster without an alarm."""
        self._heartbeat_at_s = 0.0
        self.peer_handlers = {SENT_REQUEST: self._receive_sent, TEST_REQUEST: self._receive_test}
        self.served = (TEST_WEBHOOK.by(self._test_all),)

    def start(self, jobs: Jobs) -> None:
        if self._webhook or self._heartbeat:
            jobs.every(CHECK_S, "alarm changes", self._observe)
        if self._webhook:
            jobs.every(CHECK_S, "alarm webhook", self._post_next)
        if self._heartbeat:
            jobs.every(CHECK_S, "heartbeat URL", self._send_heartbeat)

    def warnings(self) -> list[Alarm]:
        """Return a warning for each receiver to which this member's last request has failed."""
        found = []
        for receiver in filter(None, (self._webhook, self._heartbeat)):
            if receiver.failure:
                remedy = "check the URL, and that the member may connect to it"
                if receiver is self._webhook:
                    remedy += ", then run `raftos alarm test`"
                message = f"its last request to {receiver.setting} failed: {receiver.failure}; {remedy}"
                found.append(Alarm(RECEIVER_FAILING, message, self._config.name))
        return found

    def _observe(self) -> None:
        seen = self._observation()
        now_s = time.monotonic()
        if self._webhook:
            self._tracker.observe(seen, now_s, wall_ms())
        is_healthy = seen.role == "leader" and not seen.alarms
        self._healthy_since_s = min(self._healthy_since_s, now_s) if is_healthy else math.inf
        if self._heartbeat and seen.role != "leader":
            self._heartbeat.clear_failure()

    def _observation(self) -> Observation:
        status = self._consensus.status()
        readings = self._monitor.lag_tracker.readings
        if status.role == Role.LEADER and readings:
            unpolled = {self._name_of(each) for each in self._monitor.member_ids() if each not in readings}
            return Observation("leader", self._monitor.alarms(), unpolled)
        if status.has_quorum:
            return Observation("follower")
        # Its state may be outdated, so it leaves out the alarms about the whole cluster.
        own = [each for each in self._monitor.alarms() if each.node == self._config.name]
        rank = sum(each < status.member_id for each in status.connected)
        return Observation("leaderless", [LEADERLESS, *own], rank=rank)

    async def _send_heartbeat(self) -> None:
        assert self._heartbeat is not None
        now_s = time.monotonic()
        if now_s >= self._heartbeat_at_s and now_s - self._healthy_since_s >= HOLD_S:
            self._heartbeat_at_s = now_s + HEARTBEAT_S
            await self._heartbeat.send()

    async def _post_next(self) -> float | None:
        """Share what was sent with the other members, and post one change. Returns the pause if it did."""
        tracker = self._tracker
        now_s = time.monotonic()
        may_post = bool(tracker.due) and now_s >= self._retry_at_s
        has_active = any(each.is_active for each in tracker.sent.values())
        if not may_post and not (has_active and now_s >= self._share_at_s):
            return None
        self._share_at_s = now_s + SHARE_S
        has_peer_leader = await self._exchange()
        if has_peer_leader and self._consensus.status().role != Role.LEADER:
            return None  # The cluster works, and its leader reports this member.
        if not (may_post and tracker.due):
            return None
        if await self._post(next(iter(tracker.due.values()))):
            await self._exchange()
        return NEXT_MESSAGE_S

    async def _post(self, change: Change) -> bool:
        """Post a change, and return whether it is done with: delivered, or dropped."""
        assert self._webhook is not None
        body = encode_message(
            self._config, "began" if change.is_active else "ended", change.alarm, change.time_ms
        )
        failure = await self._webhook.send(body)
        if failure is None:
            self._pause_s = CHECK_S
            self._tracker.mark_sent(change)
            return True
        self._retry_at_s = time.monotonic() + self._pause_s
        self._pause_s = min(2 * self._pause_s, MAX_PAUSE_S)
        if wall_ms() - change.time_ms >= RETRY_FOR_MS:
            _log.error("dropped a message to alarm_webhook", alarm=change.alarm.alarm, node=change.alarm.node)
            self._tracker.mark_sent(change)
            return True
        self._tracker.postpone(change)
        return False

    # The records of what was sent.

    async def _exchange(self) -> bool:
        """Merge this member's records with those of its connected peers; return whether one has a leader."""
        request = b"%b %b" % (SENT_REQUEST, self._encode_sent())
        peers = self._consensus.status().connected
        return any(await asyncio.gather(*(self._exchange_with(each, request) for each in peers)))

    async def _exchange_with(self, member_id: str, request: bytes) -> bool:
        try:
            response = await self._consensus.ask(member_id, request, ASK_TIMEOUT_S)
            sent = msgspec.msgpack.decode(response, type=_Sent)
        except (RaftosError, TimeoutError, *UNDECODABLE):  # At worst, a message is repeated.
            return False
        self._tracker.merge(sent.changes)
        return sent.has_leader

    async def _receive_sent(self, _peer_id: str, content: bytes) -> bytes:
        self._tracker.merge(msgspec.msgpack.decode(content, type=_Sent).changes)
        return self._encode_sent()

    def _encode_sent(self) -> bytes:
        sent = _Sent(list(self._tracker.sent.values()), self._consensus.status().has_quorum)
        return msgspec.msgpack.encode(sent)

    # Test messages.

    async def _test_all(self, _: SendTestMessage, _who: Identity, _deadline: float) -> WebhookResults:
        """Let every member post a test message, because any of them may have to send an alarm."""
        results = await asyncio.gather(*map(self._test_member, self._monitor.member_ids()))
        return WebhookResults(sorted(results, key=lambda each: each.member))

    async def _test_member(self, member_id: str) -> WebhookResult:
        name = self._name_of(member_id)
        if member_id == self._config.member_id:
            return WebhookResult(name, await self._post_test())
        try:
            response = await self._consensus.ask(member_id, TEST_REQUEST, TIMEOUT_S + ASK_TIMEOUT_S)
        except (RaftosError, TimeoutError):
            return WebhookResult(name, "the member did not respond, or runs an older version")
        return WebhookResult(name, response.decode() or None)

    async def _receive_test(self, _peer_id: str, _content: bytes) -> bytes:
        return (await self._post_test() or "").encode()

    async def _post_test(self) -> str | None:
        if self._webhook is None:
            return "alarm_webhook is not set"
        failure = await self._webhook.send(encode_message(self._config, "test", TEST, wall_ms()))
        if failure is None:
            self._retry_at_s = 0.0
        return failure
