"""Chooses the member for the next request.

The member that responded most recently is preferred; if none has, the first listed. A member that fails is
**set aside** for a while: it is used only if all members are set aside, earliest expiry first. As a result, a
client cycles through the members while there is no leader, and otherwise stays with one. Streams are
long-lived, so they are spread round-robin instead, from a random start.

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
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from urllib.parse import urlsplit

from raftos.client.http.connection import Address, Foreign
from raftos.client.http.trust import Trust
from raftos.errors import OutcomeUnknown, Overloaded, RaftosError

UNAVAILABLE_S = 0.05
BROKEN_S = 0.1
GONE_S = 3.0
PROBE_EVERY_S = 0.5
LATENCY_VALID_S = 10.0
MAX_ATTEMPT_S = 6.0


class Endpoint:
    """One member's address and recent health. Times are monotonic seconds."""

    __slots__ = ("_latency_s", "_measured_at", "address", "answered_at", "aside_until", "probe")

    def __init__(self, url: str, trust: Trust | None = None) -> None:
        parts = urlsplit(url)
        trust = trust if parts.scheme == "https" else None
        self.address = Address(url, parts.netloc, parts.hostname or "", parts.port or 0, trust)
        self.answered_at = 0.0
        self.aside_until = 0.0
        self.probe: asyncio.Task[None] | None = None
        self._latency_s = self._measured_at = 0.0

    @property
    def latency_s(self) -> float:
        """A decaying maximum of the member's recent response times."""
        return self._latency_s if time.monotonic() < self._measured_at + LATENCY_VALID_S else 0.0

    def attempt_timeout_s(self, minimum_s: float) -> float:
        return max(minimum_s, min(MAX_ATTEMPT_S, 3 * self.latency_s))

    def record_latency(self, sent_at: float, error: RaftosError | None) -> None:
        """Record an attempt that has just ended. Only a member that has a leader counts as busy."""
        now = time.monotonic()
        if error is None or isinstance(error, Overloaded) or (type(error) is OutcomeUnknown and error.leader):
            # A member rejects a request well before its deadline.
            took_s = (now - sent_at) * (2 if isinstance(error, Overloaded) else 1)
            self._latency_s, self._measured_at = max(took_s, 0.8 * self.latency_s), now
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
        self._turn = random.randrange(len(self._known))  # noqa: S311 - spreading load, not secrets

    def __len__(self) -> int:
        return len(self._known)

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
        now = self._clock()
        ready = [endpoint for endpoint in self._known if endpoint.aside_until <= now]
        if ready:
            return max(ready, key=lambda endpoint: endpoint.answered_at)
        return min(self._known, key=lambda endpoint: endpoint.aside_until)

    def rotate(self) -> Endpoint:
        """Return the next member round-robin, to spread streams; skip members that failed recently."""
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

    def has_responded(self) -> bool:
        return any(endpoint.answered_at for endpoint in self._known)

    def mark_responsive(self, endpoint: Endpoint) -> None:
        endpoint.answered_at = self._clock()
        endpoint.aside_until = 0.0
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
        """Whether a member fails probes for `probe_s` while another responds. Callers share one check."""
        if endpoint not in self._checks:
            self._checks[endpoint] = asyncio.create_task(self._check(endpoint, probe_s))
            self._checks[endpoint].add_done_callback(lambda _: self._checks.pop(endpoint))
        return asyncio.shield(self._checks[endpoint])

    async def _check(self, endpoint: Endpoint, probe_s: float) -> bool:
        started_at = self._clock()
        while not await self._is_live(endpoint) and endpoint.answered_at < started_at:
            if self._clock() + BROKEN_S >= started_at + probe_s:
                for other in sorted(self._known, key=lambda each: each.aside_until):
                    if other is not endpoint and await self._is_live(other):
                        return True
                break
            await asyncio.sleep(UNAVAILABLE_S)
        await asyncio.sleep(PROBE_EVERY_S)  # Limits the rate of probes, however many requests wait.
        return False

    def set_aside(self, endpoint: Endpoint, duration_s: float) -> None:
        endpoint.aside_until = self._clock() + duration_s
        if duration_s >= GONE_S and (endpoint.probe is None or endpoint.probe.done()):
            endpoint.probe = asyncio.create_task(self._probe(endpoint))

    async def close(self) -> None:
        probes = (*(each.probe for each in self._known if each.probe is not None), *self._checks.values())
        for probe in probes:
            probe.cancel()
        await asyncio.gather(*probes, return_exceptions=True)

    async def _probe(self, endpoint: Endpoint) -> None:
        while endpoint.aside_until:
            await asyncio.sleep(PROBE_EVERY_S)
            if await self._is_live(endpoint):
                endpoint.aside_until = 0.0
            elif endpoint.aside_until:
                endpoint.aside_until = self._clock() + GONE_S
