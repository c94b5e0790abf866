"""Separate clients share entries and read barriers, and few clients wait for no other. On virtual time."""

import asyncio
import random
import time
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from raftos.rpc.base import HOLDER
from raftos.state.domains import kv
from tests.unit.api.harness import Api

COMMIT_S = 0.002
ROUNDS = 12


class Callers:
    """Clients of one member that each make one call at a time."""

    def __init__(self, api):
        self.api = api
        self._random = random.Random(1)

    async def delay_of(self, request, timeout_s=60):
        """Send a request, and return how long it waited beyond its commit."""
        began_s = time.monotonic()
        if isinstance(request, kv.Get):
            await self.api.member.query(HOLDER, [request], "linearizable", began_s + timeout_s)
        else:
            await self.api.member.submit(HOLDER, [(None, request)], began_s + timeout_s)
        return round(time.monotonic() - began_s - self.api.cluster.delay_s, 3)

    async def run(self, count, request):
        """Return the delays of the calls of `count` clients, in the order of their responses."""
        delays = []

        async def call_repeatedly():
            for _ in range(ROUNDS):
                await asyncio.sleep(self._random.uniform(0, 0.003))
                delays.append(await self.delay_of(request))

        await asyncio.gather(*(call_repeatedly() for _ in range(count)))
        return delays

    async def burst(self, request):
        await asyncio.gather(*(self.delay_of(request) for _ in range(16)))


@asynccontextmanager
async def callers_of(folder, commit_s=COMMIT_S):
    async with Api(folder) as api:
        api.cluster.delay_s = commit_s
        yield Callers(api)


PUT = kv.Put("key", b"value")
each_request = pytest.mark.parametrize("call", [PUT, kv.Get("key")], ids=["put", "get"])


@each_request
@pytest.mark.parametrize("count", [1, 2, 4])
async def test_few_clients_are_not_delayed(tmp_path, call, count):
    async with callers_of(tmp_path) as callers:
        assert not any(await callers.run(count, call))


@each_request
async def test_many_clients_share_a_round_trip(tmp_path, monkeypatch, call):
    async with callers_of(tmp_path) as callers:
        consensus = callers.api.consensus
        round_trips = Mock(wraps=consensus._delay)
        monkeypatch.setattr(consensus, "_delay", round_trips)
        delays = await callers.run(16, call)
        assert len(delays) / round_trips.call_count > 5
        assert max(delays) <= 0.01


@each_request
async def test_lone_client_is_delayed_once_after_a_burst(tmp_path, call):
    async with callers_of(tmp_path) as callers:
        await callers.burst(call)
        first, *later = await callers.run(1, call)
        assert 0 < first <= 0.002
        assert not any(later)


async def test_renewal_and_urgent_deadline_wait_for_no_other(tmp_path):
    renewal = kv.Touch("key", 60_000)
    async with callers_of(tmp_path) as callers:
        await callers.burst(renewal)
        await callers.burst(PUT)
        assert await callers.delay_of(renewal) == 0
        assert await callers.delay_of(PUT, timeout_s=0.05) == 0


async def test_distant_members_add_no_delay(tmp_path):
    async with callers_of(tmp_path, commit_s=0.02) as callers:
        await callers.burst(PUT)
        assert not any(await callers.run(16, PUT))
