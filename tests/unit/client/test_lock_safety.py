"""A client uses only a lock that its own claim acquired, and never for longer than the cluster grants it."""

import asyncio
import time

import pytest

from raftos.client.lock.leases import Leases
from raftos.errors import Conflict, OutcomeUnknown
from tests.unit.api.harness import Api
from tests.unit.api.restricted import client_of

pytestmark = pytest.mark.timeout(60)


def lose_next_attempt(monkeypatch, *, is_applied):
    take = Leases.take

    async def lost(*arguments, **options):
        monkeypatch.setattr(Leases, "take", take)
        if is_applied:
            await take(*arguments, **options)
        raise OutcomeUnknown("the connection was lost")

    monkeypatch.setattr(Leases, "take", lost)
    monkeypatch.setattr("raftos.client.lock.acquire.PAUSE_S", (0, 0))


@pytest.fixture
def skipped_s(monkeypatch):
    """A list of seconds by which the client's clock has jumped."""
    skipped = []
    monkeypatch.setattr("raftos.client.lock.acquire.uptime_s", lambda: time.monotonic() + sum(skipped))
    return skipped


@pytest.mark.parametrize("wait_s", [0, 0.3], ids=["withdraw", "adopt"])
async def test_unconfirmed_claim_spares_another_claim_of_the_same_process(tmp_path, monkeypatch, wait_s):
    async with Api(tmp_path) as api, client_of(api) as client:
        await client.lock.acquire("a", ttl_s=500)
        before = await client.kv.get("lock/a")
        lose_next_attempt(monkeypatch, is_applied=False)
        with pytest.raises((Conflict, OutcomeUnknown)):
            await client.lock.acquire("a", wait_s=wait_s)
        await client.lock.aclose()  # Waits for the withdrawal.
        assert await client.kv.get("lock/a", default=None) == before


@pytest.mark.parametrize("way", ["take", "adopt", "renew", "background"])
async def test_lease_counts_from_the_request_and_allows_for_drift(tmp_path, monkeypatch, skipped_s, way):
    """The response takes 1,000 s of a 10,000 s lease, and the client gives up another 1%."""
    method = "take" if way == "take" else "renew"
    send, delays_s, responded = getattr(Leases, method), [1000], asyncio.Event()

    async def slow(*arguments, **options):
        response = await send(*arguments, **options)
        skipped_s.append(delays_s.pop())
        responded.set()
        return response

    monkeypatch.setattr(Leases, method, slow)
    if way == "adopt":
        lose_next_attempt(monkeypatch, is_applied=True)
    async with Api(tmp_path) as api, client_of(api) as client:
        if way == "background":
            held = await client.lock("a", ttl_s=10_000).acquire()
            skipped_s.append(4000)  # The first renewal is now due.
            await responded.wait()
            for jump_s, is_lost in ((8800, False), (101, True)):
                skipped_s.append(jump_s)
                assert held.lost == is_lost
            assert not await held.release()
        else:
            lease = await client.lock.acquire("a", ttl_s=10_000)
            if way == "renew":
                lease = await client.lock.renew("a", lease.token, ttl_s=10_000)
            assert 8800 < lease.expires_in_s <= 8900
        assert (await client.lock.show("a")).expires_in_s > 9900


async def test_release_before_the_loss_is_noticed_spares_the_next_holder(tmp_path):
    async with Api(tmp_path) as api, client_of(api) as client:
        former = await client.lock("a", ttl_s=500).acquire()
        await client.lock.release("a", former.token)
        current = await client.lock("a", ttl_s=500).acquire()
        assert not await former.release()
        for method in (client.lock.renew, client.lock.release):
            with pytest.raises(Conflict):
                await method("a", current.token + 1)
        assert await current.release()
