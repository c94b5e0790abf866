"""Admission control: bounds the work that clients of any protocol have in flight on one member.

| queue      | bounds                                                | so that                               |
|------------|-------------------------------------------------------|---------------------------------------|
| `bodies`   | the bytes of large request bodies                     | memory is bounded                     |
| `requests` | the requests that start in one event loop iteration   | Raft and heartbeats are served soon   |
| `writes`   | the commands on their way through the log             | an admitted write meets its deadline  |
| `renewals` | the same, for renewals of locks and leases            | these do not wait behind other writes |
| `scans`    | the queries on the reader thread                      | the member's own scans wait little    |
| `logins`   | the password checks, which addresses take in turns    | a late login is rejected, not lost    |

Raft, heartbeats, probes and the member's own requests pass through none of them. A forwarded write counts on
the member that received it, which bounds the leader's queue too. See docs/decisions/requests.md.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

from raftos.common.fair_queue import WAIT_BUCKETS_S, FairQueue
from raftos.common.histogram import Histogram
from raftos.common.timers import coalesced
from raftos.consensus.base import Consensus
from raftos.errors import NoQuorum, Overloaded, RaftosError, Unavailable
from raftos.rpc.base import MEMBER, Identity

BODY_BYTES = 16 * 2**20
"""Bounds the memory of the large request bodies that are admitted."""
WAITING_BODY_BYTES = 48 * 2**20
"""Bounds the memory that requests hold while they wait for that admission."""
ITERATION_BYTES = 256 * 1024
"""The request bodies that start in one loop iteration, so that Raft and heartbeats are served soon."""
REQUEST_BYTES = 1024
"""What a request counts besides its body, because an empty one takes time too."""
MIN_WRITES = 640
"""The limit on commands in flight while the event loop lags, or the leader is congested."""
MAX_WRITES = 4_096
"""The most to which that limit grows while writes only wait for disks or the network."""
WRITE_BYTES = 2_048
"""This many bytes count as one more command, so that the limit bounds large writes too."""
RENEWALS = 1_024
"""The limit on renewals in flight. It is separate, so that other writes cannot make a lock expire."""
SCANS = 2
"""The clients' scans at a time. Few, because the member's own scans wait behind them on one thread."""
LAG_TARGET_S = 0.004
"""While the event loop lags less, writes wait for disks or the network, and more of them may be in flight."""
CONFIRMATION_S = 0.4
"""If confirming the leader takes longer, writes are congesting it or the links, which heartbeats share."""
BUSY_PROBE_S = 0.05
"""How often the event loop's lag is measured while clients are active, to adapt the limit on writes."""
IDLE_PROBE_S = 1.0
"""The same without clients, so that an idle member rarely wakes."""
LONG_DELAY_S = 0.5
"""A longer delay in a queue counts as overload, as a rejection does."""
WINDOW_S = 10
"""The period over which overload and the busiest principals are reported."""
OVERLOADED_S = 3
"""A member is overloaded if this many seconds of that period had overload, so one burst raises no alarm."""

_UNLIMITED = nullcontext()


class AdmissionControl:
    """Holds the queues that limit clients' work on one member.

    Deadlines are `time.monotonic()` seconds. A rejection is Overloaded, or NoQuorum without a leader.
    """

    def __init__(self, consensus: Consensus) -> None:
        self._consensus = consensus
        self.bodies = FairQueue(BODY_BYTES, self.rejection, WAITING_BODY_BYTES)
        self.requests = FairQueue(ITERATION_BYTES, self.rejection)
        self.writes = FairQueue(MIN_WRITES, self.rejection)
        self.renewals = FairQueue(RENEWALS, self.rejection)
        self.scans = FairQueue(SCANS, self.rejection)
        self._load_queues = self.bodies, self.requests, self.writes, self.renewals, self.scans
        self.logins = FairQueue(1, partial(Overloaded, "too many password checks are waiting; retry later"))
        """It raises no alarm, because unauthenticated clients can fill it."""
        self.queues = {name: each for name, each in vars(self).items() if isinstance(each, FairQueue)}
        self.loop_lag = Histogram(WAIT_BUCKETS_S)
        self._operations: deque[Counter[str]] = deque([Counter()], maxlen=WINDOW_S + 1)
        """For each of the last seconds: the commands and queries of each principal."""
        self._overloaded_seconds: deque[int] = deque(maxlen=OVERLOADED_S)

    async def start_request(self, who: Identity, size_bytes: int, deadline: float) -> None:
        """Wait for a loop iteration with free capacity to decode and start a request."""
        ticket = self.requests.request(who.principal, who.connection, REQUEST_BYTES + size_bytes, deadline)
        had_to_wait = not ticket.is_admitted
        await ticket.wait()
        if had_to_wait:
            ticket.release()  # Its successor runs in the next iteration.
        else:
            asyncio.get_running_loop().call_soon(ticket.release)

    def scanning(self, who: Identity, deadline: float) -> AbstractAsyncContextManager[object]:
        """Return a context that holds a slot on the reader thread. The member's own scans need none."""
        if who is MEMBER:
            return _UNLIMITED
        return self.scans.request(who.principal, who.connection, 1, deadline)

    def count(self, who: Identity, operations: int) -> None:
        """Add commands or queries to the caller's count for `busiest`."""
        if who is not MEMBER:
            self._operations[-1][who.principal] += operations

    def busiest(self, limit: int = 10) -> dict[str, float]:
        """Return the principals with the most commands and queries per second, including rejected ones."""
        total: Counter[str] = sum(self._operations, Counter())
        return {principal: number / WINDOW_S for principal, number in total.most_common(limit)}

    @property
    def is_overloaded(self) -> bool:
        seconds = self._overloaded_seconds
        return len(seconds) == OVERLOADED_S and seconds[0] > time.monotonic() - WINDOW_S

    def explain(self, error: RaftosError) -> RaftosError:
        """Report a timeout as overload if this member has a leader, and requests are queueing."""
        if isinstance(error, NoQuorum) and any(self._load_queues) and self._consensus.status().has_quorum:
            return self.rejection()
        return error

    def rejection(self) -> RaftosError:
        """Return the error for a request that a queue did not admit, and record the overload."""
        if not self._consensus.status().has_quorum:
            return NoQuorum("no leader is known, so the request was not started; see `raftos status`")
        self._note_overload()
        return Overloaded("the member is overloaded, and did not start the request; retry with a backoff")

    def _note_overload(self) -> None:
        second = int(time.monotonic())
        if second not in self._overloaded_seconds:
            self._overloaded_seconds.append(second)

    async def run(self) -> None:
        """Measure the event loop's lag, and adapt the limit on writes to it, until cancelled."""
        counted_s = time.monotonic()
        while True:
            interval_s = BUSY_PROBE_S if any(self._operations) else coalesced(IDLE_PROBE_S)
            due_s = time.monotonic() + interval_s
            await asyncio.sleep(interval_s)
            now_s = time.monotonic()
            await self._adapt(max(0.0, now_s - due_s))
            if now_s >= counted_s + 1:
                counted_s = max(counted_s + 1, now_s - 1)
                self._operations.append(Counter())

    async def _adapt(self, lag_s: float) -> None:
        """Resize the limit on writes for the measured event loop lag, and record long queue delays."""
        self.loop_lag.observe(lag_s)
        limit = self.writes.capacity
        should_shrink = lag_s > LAG_TARGET_S or not self.writes.in_use
        if not should_shrink:
            should_shrink = await self._is_congested()
        if should_shrink:
            self.writes.resize(max(MIN_WRITES, limit // 2))
        elif self.writes:  # Some writes are waiting.
            self.writes.resize(min(MAX_WRITES, limit + limit // 8))
        is_delaying = any(queue.delay_s > LONG_DELAY_S for queue in self._load_queues)
        if is_delaying and self._consensus.status().has_quorum:
            self._note_overload()

    async def _is_congested(self) -> bool:
        """Return whether writes are so many that confirming the leader takes over `CONFIRMATION_S`."""
        if self.writes or self.writes.in_use > MIN_WRITES:
            try:
                await self._consensus.read_barrier(time.monotonic() + CONFIRMATION_S, applied=False)
            except Unavailable:
                return True
        return False
