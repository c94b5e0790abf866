"""Chooses the member for the next request.

A client stays with the member that responded most recently; at first, with the first listed. A member whose
last attempt failed ranks behind all others, oldest failure first, so that a minority cannot hold a client.
Only a response from a member with a quorum clears its failure: it serves stale reads without one.

After a timeout, or a failure at a member without a quorum, a **survey** probes the others in parallel. That
saves an attempt at each further member of the minority. Streams are long-lived, so they are spread
round-robin over the members that have not failed recently, from a random start.

A member that fails is also **set aside** for a while. It is then used only if all members are set aside,
earliest expiry first, and after a backoff:

    failure                           set aside for
    unavailable (503, 504)            50 ms: another member may know the new leader
    connection lost                   100 ms: the next attempt shows whether it is down
    unreachable or timed out          3 s, or until a background probe of /livez succeeds
    of another cluster                the same

A busy member responds late, or with an error, but a hung one does not respond at all. So an attempt may take
three times as long as that member's recent responses did.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from urllib.parse import urlsplit

from raftos.client.http.connection import Address, Foreign
from raftos.client.http.trust import Trust
from raftos.errors import OutcomeUnknown, Overloaded, RaftosError

UNAVAILABLE_S = 0.05
BROKEN_S = 0.1
GONE_S = 3.0
PROBE_EVERY_S = 0.5
SURVEY_WAIT_S = 0.1
"""How long a retry waits for a survey, which a frozen member prolongs."""
STREAM_AVOID_S = 60.0
"""How long new streams avoid a member after its failure."""
LATENCY_VALID_S = 10.0
MAX_ATTEMPT_S = 6.0


class Endpoint:
    """One member's address and recent health. Times are monotonic seconds."""

    __slots__ = (
        "_latency_s",
        "_measured_at",
        "address",
        "answered_at",
        "aside_until",
        "connect_error",
        "failed_at",
        "has_quorum",
        "probe",
        "was_dismissed",
    )

    def __init__(self, url: str, trust: Trust | None = None) -> None:
        parts = urlsplit(url)
        trust = trust if parts.scheme == "https" else None
        self.address = Address(url, parts.netloc, parts.hostname or "", parts.port or 0, trust)
        self.answered_at = 0.0
        self.aside_until = 0.0
        self.connect_error = ""
        """Why the last attempt could not connect; empty if it could."""
        self.failed_at = -math.inf
        self.has_quorum = True
        """False if its last response said so."""
        self.was_dismissed = False
        """Whether a member without a quorum has closed a connection, and no better one has responded."""
        self.probe: asyncio.Task[None] | None = None
        self._latency_s = self._measured_at = 0.0

    @property
    def latency_s(self) -> float:
        """A decaying maximum of the member's recent response times."""
        return self._latency_s if time.monotonic() < self._measured_at + LATENCY_VALID_S else 0.0

    def attempt_timeout_s(self, minimum_s: float) -> float:
        """Return the timeout of an attempt at this member, which grows with its latency."""
        return max(minimum_s, min(MAX_ATTEMPT_S, 3 * self.latency_s))

    def record_latency(self, sent_at: float, error: RaftosError | None) -> None:
        """Record an attempt that has just ended. Only a member that has a leader counts as busy."""
        now = time.monotonic()
        if error is None or isinstance(error, Overloaded) or (type(error) is OutcomeUnknown and error.leader):
            # A member rejects a request well before its deadline.
            took_s = (now - sent_at) * (2 if isinstance(error, Overloaded) else 1)
            self._latency_s = max(took_s, 0.8 * self.latency_s)
            self._measured_at = now
        elif error.retryable:
            self._latency_s = 0.0


class Endpoints:
    """The members known to a client. `is_live(endpoint)` probes `/livez` and must not raise."""

    def __init__(
        self,
        urls: Sequence[str],
        is_live: Callable[[Endpoint], Awaitable[bool]],
        clock: Callable[[], float] = time.monotonic,
        trust: Trust | None = None,
    ) -> None:
        self._trust = trust
        self._known = [Endpoint(url, trust) for url in urls]
        self._is_live = is_live
        self._clock = clock
        self._foreign: set[Address] = set()
        self._checks: dict[Endpoint, asyncio.Task[bool]] = {}
        self._survey: asyncio.Task[list[Endpoint]] | None = None
        self._surveyed_at = -math.inf
        self._turn = random.randrange(len(self._known))  # noqa: S311 - spreading load, not secrets

    def __len__(self) -> int:
        return len(self._known)

    def __iter__(self) -> Iterator[Endpoint]:
        return iter(self._known)

    def add(self, urls: Sequence[str]) -> None:
        """Append the URLs that are not yet in the member list."""
        known = [endpoint.address.url for endpoint in self._known]
        self.replace(list(dict.fromkeys((*known, *urls))))

    def replace(self, urls: Sequence[str]) -> None:
        """Replace the member list, preserving the health of members that remain."""
        before = {endpoint.address.url: endpoint for endpoint in self._known}
        self._known = [before.pop(url) if url in before else Endpoint(url, self._trust) for url in urls]
        for gone in before.values():
            if gone.probe is not None:
                gone.probe.cancel()

    def pick(self) -> Endpoint:
        """Return the member for the next request: the least recently failed, then the latest to respond."""
        now = self._clock()
        ready = [endpoint for endpoint in self._known if endpoint.aside_until <= now]
        if ready:
            return min(ready, key=lambda endpoint: (endpoint.failed_at, -endpoint.answered_at))
        return min(self._known, key=lambda endpoint: endpoint.aside_until)

    def pick_for_stream(self) -> Endpoint:
        """Return the next member round-robin that has not failed recently."""
        failed_before = self._clock() - STREAM_AVOID_S
        for _ in self._known:
            endpoint = self.rotate()
            if endpoint.failed_at < failed_before:
                return endpoint
        return self.pick()

    def rotate(self) -> Endpoint:
        """Return the next member round-robin; skip those that are set aside."""
        self._turn += 1
        at = self._turn % len(self._known)
        now = self._clock()
        for endpoint in self._known[at:] + self._known[:at]:
            if endpoint.aside_until <= now:
                return endpoint
        return min(self._known, key=lambda endpoint: endpoint.aside_until)

    def any_ready(self) -> bool:
        """Whether any member is outside its post-failure cooldown, so that a retry needs no backoff."""
        now = self._clock()
        return any(endpoint.aside_until <= now for endpoint in self._known)

    def are_all_gone(self) -> bool:
        """Whether every member is unreachable, or has timed out."""
        return all(endpoint.aside_until > self._clock() + BROKEN_S for endpoint in self._known)

    def has_responded(self) -> bool:
        return any(endpoint.answered_at for endpoint in self._known)

    def mark_responsive(self, endpoint: Endpoint) -> None:
        """Record a successful response, so that the member is preferred."""
        endpoint.answered_at = self._clock()
        endpoint.aside_until = 0.0
        if endpoint.has_quorum:
            endpoint.failed_at = -math.inf
        if self._foreign:
            self._foreign.discard(endpoint.address)

    def mark_foreign(self, address: Address, rejection: RaftosError) -> RaftosError:
        """Return the error for a host that does not match the client's credential.

        It is final once half of the hosts disagree with the client, and the rest are unreachable.
        """
        self._foreign.add(address)
        rest = [each for each in self._known if each.address not in self._foreign]
        if 2 * len(rest) <= len(self) and all(each.aside_until > self._clock() + BROKEN_S for each in rest):
            return rejection
        error = Foreign(rejection.message)
        error.rejection = rejection
        return error

    def is_hung(self, endpoint: Endpoint, probe_s: float) -> Awaitable[bool]:
        """Whether a member is silent, or has no quorum, for `probe_s` while another does better.

        Callers share one check.
        """
        if endpoint not in self._checks:
            self._checks[endpoint] = asyncio.create_task(self._check(endpoint, probe_s))
            self._checks[endpoint].add_done_callback(lambda _: self._checks.pop(endpoint))
        return asyncio.shield(self._checks[endpoint])

    async def _check(self, endpoint: Endpoint, probe_s: float) -> bool:
        """Probe a member for up to `probe_s`, and return whether it is hung; implements `is_hung`."""
        started_at = self._clock()
        while True:
            is_live = await self._is_live(endpoint) or endpoint.answered_at >= started_at
            if is_live and endpoint.has_quorum:
                break
            if self._clock() + BROKEN_S >= started_at + probe_s:
                others = await self.survey(endpoint)
                if any(other.has_quorum or not is_live for other in others):
                    return True
                break
            await asyncio.sleep(UNAVAILABLE_S)
        await asyncio.sleep(PROBE_EVERY_S)  # Limits the rate of probes, however many requests wait.
        return False

    async def survey(self, failed: Endpoint) -> list[Endpoint]:
        """Probe and rank all members but one, and return those that respond."""
        began_at = self._clock()
        live = []

        async def probe(endpoint: Endpoint) -> None:
            """Probe one member, and update its rank."""
            if await self._is_live(endpoint):
                live.append(endpoint)
            if endpoint in live and endpoint.has_quorum:
                # Its failure stays, or two members that only pass probes could hold the client.
                endpoint.answered_at = max(endpoint.answered_at, began_at)
            else:
                endpoint.failed_at = self._clock()

        await asyncio.gather(*(probe(endpoint) for endpoint in self._known if endpoint is not failed))
        return live

    def start_survey(self, failed: Endpoint) -> None:
        """Survey in the background, unless there is no choice to make or a survey is recent."""
        is_running = self._survey is not None and not self._survey.done()
        is_recent = self._clock() < self._surveyed_at + PROBE_EVERY_S
        if len(self._known) > 2 and not is_running and not is_recent:
            self._surveyed_at = self._clock()
            self._survey = asyncio.create_task(self.survey(failed))

    async def wait_for_survey(self) -> None:
        """Wait briefly for a survey that has just started."""
        left_s = self._surveyed_at + SURVEY_WAIT_S - self._clock()
        if self._survey is not None and left_s > 0:
            await asyncio.wait([self._survey], timeout=left_s)

    def set_aside(self, endpoint: Endpoint, duration_s: float) -> None:
        """Avoid a failed member for `duration_s`. If it seems to be down, probe it in the background."""
        endpoint.failed_at = self._clock()
        endpoint.aside_until = self._clock() + duration_s
        if duration_s >= GONE_S and (endpoint.probe is None or endpoint.probe.done()):
            endpoint.probe = asyncio.create_task(self._probe(endpoint))

    async def close(self) -> None:
        tasks = (*(each.probe for each in self._known), *self._checks.values(), self._survey)
        probes = [task for task in tasks if task is not None]
        for probe in probes:
            probe.cancel()
        await asyncio.gather(*probes, return_exceptions=True)

    async def _probe(self, endpoint: Endpoint) -> None:
        """Probe a member that is set aside until it responds, and then make it available again."""
        while endpoint.aside_until:
            await asyncio.sleep(PROBE_EVERY_S)
            if await self._is_live(endpoint):
                endpoint.aside_until = 0.0
            elif endpoint.aside_until:
                endpoint.aside_until = self._clock() + GONE_S
