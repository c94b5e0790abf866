"""The SDK's locks, against three members with the real API.

Keys never expire here, so a lock ends only when the test ends it. `tests/cluster/data/test_lock.py` covers
real expiry.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from raftos.client import AsyncClient, Client
from raftos.client.lock import AsyncLock
from raftos.client.lock.acquire import now_s
from raftos.client.lock.leases import Leases
from raftos.consensus.memory import MemoryCluster
from raftos.errors import (
    Conflict,
    Expired,
    InvalidInput,
    NoQuorum,
    NotFound,
    OutcomeUnknown,
    RaftosError,
    TooLarge,
    Unreachable,
)
from raftos.state.domains.kv import Compare, Lock, TxnPut
from tests.waiting import until

pytestmark = [pytest.mark.timeout(30), pytest.mark.usefixtures("cluster")]

KEY = "lock/a"


async def is_free(client: AsyncClient, key: str = KEY) -> bool:
    try:
        await client.kv.get(key)
    except NotFound:
        return True
    return False


async def force_release(client: AsyncClient) -> None:
    """Forcibly release the lock `a`, as an operator would."""
    await client.lock.release("a", (await client.lock.show("a")).token)


@asynccontextmanager
async def losing(lock: AsyncLock) -> AsyncIterator[AsyncLock]:
    """Hold a lock that the block loses."""
    with pytest.raises(Expired):
        async with lock:
            yield lock


# Leaving a block.


@pytest.mark.parametrize("is_noticed", [False, True])
async def test_leaving_a_block_whose_lock_was_lost_raises(is_noticed: bool) -> None:
    async def work(client: AsyncClient) -> None:
        async with client.lock("a", ttl_s=1 if is_noticed else 60) as held:
            await force_release(client)
            await client.lock.acquire("a", owner="successor")
            if is_noticed:
                await held.until_lost()

    async with AsyncClient() as client:
        with pytest.raises(Expired):
            await work(client)
        assert (await client.lock.show("a")).owner == "successor"


def test_blocking_block_raises_for_a_lost_lock_unless_it_has_raised() -> None:
    def lose(error: Exception | None) -> None:
        with lock:
            client.kv.delete(KEY)
            if error:
                raise error

    with Client() as client:
        lock = client.lock("a")
        with pytest.raises(Expired):
            lose(None)
        with pytest.raises(KeyError):
            lose(KeyError())
        with lock:
            assert lock.release()


# Acquiring and releasing.


async def test_held_lock_is_a_key_that_names_its_holder() -> None:
    async with AsyncClient() as client:
        async with client.lock("a", owner="me") as held:
            item = await client.kv.get(KEY)
            value = json.loads(item.value)
            assert held.name == "a"
            assert held.owner == "me"
            assert held.token == item.revision
            assert held.lost is False
            assert value["owner"] == "me"
            assert value["host"] == socket.gethostname()
            assert value["pid"] == os.getpid()
            assert item.expires_ms is not None
        assert await is_free(client)
        assert not held.lost


@pytest.mark.slow
async def test_lock_is_exclusive_and_tokens_increase() -> None:
    inside = 0
    tokens: list[int] = []

    async def work(client: AsyncClient) -> None:
        nonlocal inside
        async with client.lock("a") as held:
            inside += 1
            tokens.append(held.token)
            await asyncio.sleep(0.001)
            assert inside == 1
            inside -= 1

    async with AsyncClient() as one, AsyncClient() as other:
        await asyncio.gather(*(work(client) for client in (one, other) for _ in range(10)))
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 20


async def test_zero_wait_raises_conflict_naming_the_holder() -> None:
    async with AsyncClient() as client, client.lock("a", owner="somebody") as held:
        with pytest.raises(Conflict, match=rf"held by 'somebody' with token {held.token}"):
            await client.lock("a", wait_s=0).acquire()
        assert (await client.kv.get(KEY)).revision == held.token


async def test_acquire_times_out_after_wait_s() -> None:
    async with AsyncClient() as client, client.lock("a"):
        began = time.monotonic()
        with pytest.raises(Conflict, match="held by"):
            await client.lock("a", wait_s=0.5).acquire()
        assert 0.5 <= time.monotonic() - began < 5


async def test_waiter_sends_no_requests_while_lock_is_held(memory_cluster: MemoryCluster) -> None:
    async with AsyncClient() as client, client.lock("a") as held:
        waiting = asyncio.create_task(client.lock("a").acquire())
        await asyncio.sleep(0.5)
        before = [(member.proposals, member.barriers) for member in memory_cluster.members.values()]
        await asyncio.sleep(1.5)
        assert [(member.proposals, member.barriers) for member in memory_cluster.members.values()] == before
        await held.release()
        second = await asyncio.wait_for(waiting, 5)
        assert second.token > held.token
        await second.release()


async def test_waiter_polls_when_watches_are_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftos.api.routes.watch.MAX_WATCHERS", 0)
    async with AsyncClient() as client, client.lock("a") as held:
        waiting = asyncio.create_task(client.lock("a").acquire())
        await asyncio.sleep(0.3)
        await held.release()
        await (await asyncio.wait_for(waiting, 5)).release()


async def test_lock_is_released_on_exception_and_cancellation() -> None:
    async with AsyncClient() as client:
        with pytest.raises(ZeroDivisionError):
            async with client.lock("a"):
                raise ZeroDivisionError
        assert await is_free(client)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.2), client.lock("a"):
                await asyncio.sleep(10)
        assert await is_free(client)


async def test_lock_object_is_not_reentrant() -> None:
    """The object can be reused after release."""
    async with AsyncClient() as client:
        lock = client.lock("a")
        await lock.acquire()
        first = lock.token
        with pytest.raises(InvalidInput, match="already holds"):
            await lock.acquire()
        assert await lock.release()
        assert not await lock.release()
        async with lock:
            assert lock.token > first


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"name": ""}, InvalidInput),
        ({"name": "a\nb"}, InvalidInput),
        ({"name": "n" * 501}, TooLarge),
        ({"name": "é" * 251}, TooLarge),
        ({"ttl_s": 0.9}, InvalidInput),
        ({"ttl_s": 31 * 86_400 + 1}, InvalidInput),
        ({"ttl_s": math.nan}, InvalidInput),
        ({"wait_s": -1}, InvalidInput),
        ({"wait_s": math.nan}, InvalidInput),
        ({"owner": ""}, InvalidInput),
        ({"owner": "\x1b[31m"}, InvalidInput),
        ({"owner": "o" * 201}, TooLarge),
    ],
)
async def test_invalid_arguments_are_rejected(arguments: dict[str, object], error: type[RaftosError]) -> None:
    options: dict[str, object] = {"name": "a"} | arguments
    async with AsyncClient() as client:
        with pytest.raises(error):
            client.lock(**options)  # type: ignore[arg-type]
        with pytest.raises(error):
            await client.lock.acquire(**options)  # type: ignore[arg-type]


@pytest.mark.parametrize("name", ["n" * 500, "ключ 🗝", "a/b"])
async def test_names_up_to_500_bytes_are_accepted(name: str) -> None:
    async with AsyncClient() as client, client.lock(name):
        assert (await client.lock.show(name)).name == name


# Renewing and losing.


async def test_a_held_lock_is_renewed_and_keeps_its_token() -> None:
    async with AsyncClient() as client, client.lock("a", ttl_s=1) as held:
        first = await client.kv.get(KEY)
        await asyncio.sleep(1.5)
        later = await client.kv.get(KEY)
        assert not held.lost
        assert later.version == 1
        assert later.revision == held.token
        assert first.expires_ms is not None
        assert later.expires_ms is not None
        assert later.expires_ms >= first.expires_ms + 900


async def test_loss_is_detected_and_next_holder_is_unaffected() -> None:
    async with AsyncClient() as client:
        async with losing(client.lock("a", ttl_s=1)) as held:
            await force_release(client)
            other = await client.lock.acquire("a", owner="other")
            reason = await asyncio.wait_for(held.until_lost(), 5)
            assert held.lost
            assert reason == f"lock 'a' is not held with token {held.token} any more"
        assert (await client.lock.show("a")).token == other.token > held.token


async def test_lease_expires_locally_without_quorum(memory_cluster: MemoryCluster) -> None:
    async with AsyncClient(timeout_s=0.5) as client, losing(client.lock("a", ttl_s=2)) as held:
        began = now_s()
        memory_cluster.delay_s = 1_000
        reason = await asyncio.wait_for(held.until_lost(), 5)
        assert 1.5 < now_s() - began < 4
        assert reason == "lock 'a' was not renewed before its lease expired"
        memory_cluster.delay_s = 0


async def test_lock_survives_an_outage_shorter_than_its_lease(memory_cluster: MemoryCluster) -> None:
    async with AsyncClient(timeout_s=0.3) as client, client.lock("a", ttl_s=2) as held:
        memory_cluster.delay_s = 1_000
        await asyncio.sleep(1.3)
        memory_cluster.delay_s = 0
        await asyncio.sleep(1.5)
        assert not held.lost
        assert (await client.kv.get(KEY)).revision == held.token


async def test_lock_is_lost_after_event_loop_blocks_past_its_lease() -> None:
    """`lost` is true before the renewal task runs, and the expired lease is not renewed."""
    async with AsyncClient() as client:
        async with losing(client.lock("a", ttl_s=1)) as held:
            before = await client.kv.get(KEY)
            time.sleep(1.2)  # noqa: ASYNC251 - blocking the loop is the point
            assert held.lost
            await held.until_lost()
            assert await client.kv.get(KEY) == before
        assert held.lost


async def test_expired_lock_stays_lost_during_its_release() -> None:
    async with AsyncClient() as client, losing(client.lock("a", ttl_s=1)) as held:
        time.sleep(1.2)  # noqa: ASYNC251 - the renewal task must not notice the expiry
        seen = []
        asyncio.get_running_loop().call_soon(lambda: seen.append(held.lost))
    assert seen == [True]


async def test_fenced_write_of_former_holder_is_rejected() -> None:
    async with AsyncClient() as client, losing(client.lock("a")) as held:
        fence = [Compare(KEY, revision=held.token)]
        await client.kv.txn(compare=fence, writes=[TxnPut("data", b"first")])
        await force_release(client)
        async with client.lock("a"):
            with pytest.raises(Conflict):
                await client.kv.txn(compare=fence, writes=[TxnPut("data", b"from the past")])
        assert (await client.kv.get("data")).value == b"first"


async def test_closing_the_client_loses_its_locks() -> None:
    """`until_lost` returns the reason, and the key is left to expire."""
    client = AsyncClient()
    held = await client.lock("a").acquire()
    lost = asyncio.create_task(held.until_lost())
    await client.close()
    assert await asyncio.wait_for(lost, 5) == "the client was closed"
    assert held.lost
    async with AsyncClient() as other:
        assert (await other.lock.show("a")).token == held.token


async def test_failed_release_leaves_the_lock_to_expire(memory_cluster: MemoryCluster) -> None:
    """Leaving the block hides the error, and `release` raises it. Both stop the renewals."""
    async with AsyncClient(timeout_s=1) as client:
        async with client.lock("a", ttl_s=2):
            memory_cluster.delay_s = 1_000
        memory_cluster.delay_s = 0
        await force_release(client)
        held = await client.lock("a", ttl_s=2).acquire()
        memory_cluster.delay_s = 1_000
        with pytest.raises(NoQuorum):
            await held.release()
        memory_cluster.delay_s = 0
        expires_ms = (await client.kv.get(KEY)).expires_ms
        await asyncio.sleep(1)
        assert (await client.kv.get(KEY)).expires_ms == expires_ms


async def test_release_with_lost_response_frees_the_lock(memory_cluster: MemoryCluster) -> None:
    async with AsyncClient(timeout_s=0.3) as client:
        async with client.lock("a"):
            memory_cluster.outcome_unknown = True
        memory_cluster.outcome_unknown = False
        assert await is_free(client)


# Acquisitions with an unknown outcome.


async def test_acquire_with_lost_response_adopts_its_lock(memory_cluster: MemoryCluster) -> None:
    memory_cluster.outcome_unknown = True
    async with AsyncClient(timeout_s=0.3) as client:
        waiting = asyncio.create_task(client.lock("a").acquire())
        await asyncio.sleep(0.6)
        memory_cluster.outcome_unknown = False
        held = await asyncio.wait_for(waiting, 5)
        item = await client.kv.get(KEY)
        assert item.version == 1
        assert item.revision == held.token
        await held.release()


@pytest.fixture
def lagging_members(monkeypatch):
    """No member can confirm a retry from its own state."""
    monkeypatch.setattr("raftos.state.machine.Machine.has_result", lambda *_: False)


@pytest.mark.usefixtures("lagging_members")
async def test_unconfirmed_acquire_raises_and_is_withdrawn(memory_cluster: MemoryCluster) -> None:
    memory_cluster.outcome_unknown = True
    async with AsyncClient(timeout_s=0.3) as client:
        with pytest.raises(OutcomeUnknown, match="within 15 s"):
            await client.lock("a", wait_s=0).acquire()
        memory_cluster.outcome_unknown = False
        await until(lambda: is_free(client), limit_s=10)


async def test_acquire_cancelled_in_flight_is_withdrawn(memory_cluster: MemoryCluster) -> None:
    memory_cluster.delay_s = 1.5
    async with AsyncClient() as client:
        claiming = asyncio.create_task(client.lock("a").acquire())

        async def is_under_way() -> bool:
            return any(member.proposals for member in memory_cluster.members.values())

        await until(is_under_way, limit_s=10)
        claiming.cancel()
        with pytest.raises(asyncio.CancelledError):
            await claiming
        memory_cluster.delay_s = 0
        assert await is_free(client), "the put was no longer in flight, so the test proves nothing"
        revision = (await client.kv.put("b", "1")).revision
        machine = next(iter(memory_cluster.members.values())).machine

        async def is_over() -> bool:
            return machine.revision >= revision + 2

        await until(is_over, limit_s=10)
        assert await is_free(client)
        assert (await client.kv.put("b", "2")).revision == revision + 3, "put and deleted"


@pytest.mark.usefixtures("lagging_members")
async def test_close_waits_briefly_for_a_withdrawal(memory_cluster: MemoryCluster) -> None:
    for delay_s, is_withdrawn in ((0.2, True), (1_000, False)):
        memory_cluster.outcome_unknown = True
        client = AsyncClient(timeout_s=0.5)
        with pytest.raises(OutcomeUnknown):
            await client.lock("a", wait_s=0).acquire()
        memory_cluster.outcome_unknown, memory_cluster.delay_s = False, delay_s
        began = time.monotonic()
        await client.close()
        assert time.monotonic() - began < 5
        memory_cluster.delay_s = 0
        async with AsyncClient() as other:
            assert await is_free(other) is is_withdrawn


@pytest.mark.usefixtures("lagging_members")
async def test_withdrawal_does_not_release_another_holder(memory_cluster: MemoryCluster) -> None:
    async with AsyncClient(timeout_s=0.3) as client, AsyncClient() as elsewhere:
        memory_cluster.outcome_unknown = True
        with pytest.raises(OutcomeUnknown):
            await client.lock("a", wait_s=0).acquire()
        memory_cluster.outcome_unknown = False
        async with elsewhere.lock("a") as held:
            await asyncio.sleep(0.6)
            assert (await elsewhere.kv.get(KEY)).revision == held.token


async def test_cancelled_waiter_never_acquires() -> None:
    async with AsyncClient() as client, client.lock("a") as held:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.3):
                await client.lock("a").acquire()
        await held.release()
        await asyncio.sleep(0.3)
        assert await is_free(client)


async def test_waiter_survives_an_outage(memory_cluster: MemoryCluster) -> None:
    """Only a first attempt fails immediately when the cluster is unavailable."""
    async with AsyncClient(timeout_s=0.3) as client:
        held = await client.lock("a").acquire()
        waiting = asyncio.create_task(client.lock("a", wait_s=10).acquire())
        await asyncio.sleep(0.3)
        memory_cluster.delay_s = 1_000
        with pytest.raises(NoQuorum):
            await client.lock("b", wait_s=10).acquire()
        memory_cluster.delay_s = 0
        await held.release()
        await (await asyncio.wait_for(waiting, 5)).release()


async def test_acquire_fails_fast_on_an_unreachable_cluster() -> None:
    async with AsyncClient(["127.0.0.1:9"], timeout_s=0.2) as client:
        with pytest.raises(Unreachable):
            await client.lock("a").acquire()


# Leases without automatic renewal.


async def test_manual_lease_is_renewed_and_released_by_token() -> None:
    async with AsyncClient() as client:
        taken = await client.lock.acquire("a", ttl_s=5, owner="script")
        assert taken.name == "a"
        assert taken.owner == "script"
        assert taken.host == socket.gethostname()
        assert taken.pid is None
        assert taken.expires_in_s is not None
        assert 4 < taken.expires_in_s <= 5
        renewed = await client.lock.renew("a", taken.token, ttl_s=60)
        assert renewed.name == "a"
        assert renewed.token == taken.token
        assert 58 < renewed.expires_in_s <= 60
        shown = await client.lock.show("a")
        assert shown.token == taken.token
        assert shown.owner == "script"
        assert shown.expires_in_s is not None
        assert 55 < shown.expires_in_s <= 61
        await client.lock.release("a", taken.token)
        assert await client.lock.list() == []


async def test_wrong_token_raises_not_found_or_conflict() -> None:
    async with AsyncClient() as client:
        with pytest.raises(NotFound, match="'a' is not held"):
            await client.lock.show("a")
        with pytest.raises(NotFound, match="'a' is not held"):
            await client.lock.renew("a", 1)
        with pytest.raises(NotFound, match="'a' is not held"):
            await client.lock.release("a", 1)
        taken = await client.lock.acquire("a", owner="other")
        message = f"held by 'other' with token {taken.token}, not 1"
        with pytest.raises(Conflict, match=message):
            await client.lock.renew("a", 1)
        with pytest.raises(Conflict, match=message):
            await client.lock.release("a", 1)
        assert (await client.lock.show("a")).token == taken.token


async def test_a_short_prefix_skips_locks() -> None:
    """Deleting all keys must not release locks, or two holders could run concurrently."""
    async with AsyncClient() as client, client.lock("a") as held:
        await client.kv.put("b", "1")
        assert [item.key async for item in client.kv.list()] == ["b"]
        assert await client.kv.delete_all() == 1
        assert (await client.lock.show("a")).token == held.token


async def test_list_includes_locks_with_plain_text_holders() -> None:
    async with AsyncClient() as client:
        await client.batch([Lock("by hand", b"me", 5_000)])
        for name in ("b", "a"):
            await client.lock.acquire(name, owner=name)
        listed = await client.lock.list()
        assert [(lock.name, lock.owner) for lock in listed] == [
            ("a", "a"),
            ("b", "b"),
            ("by hand", "me"),
        ]
        with pytest.raises(Conflict, match="held by 'me'"):
            await client.lock.acquire("by hand", wait_s=0)


async def test_owner_defaults_to_user_at_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """A user without a name is identified by uid."""
    async with AsyncClient() as client:
        monkeypatch.setenv("LOGNAME", "ada")
        assert isinstance(lock := client.lock("a"), AsyncLock)
        assert lock.owner == f"ada@{socket.gethostname()}"
        for name in ("LOGNAME", "USER", "LNAME", "USERNAME"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setattr("os.getuid", lambda: 54_321)
        assert client.lock("a").owner == f"54321@{socket.gethostname()}"


# Late responses.


@pytest.fixture
def late(monkeypatch):
    """`late(method, *seconds)` advances the client's clock during that method's next requests."""
    skipped = []
    monkeypatch.setattr("raftos.client.lock.acquire.uptime_s", lambda: time.monotonic() + sum(skipped))

    def delay(method, *seconds, meanwhile=None):
        send, left = getattr(Leases, method), list(seconds)

        async def delayed(*arguments, **options):
            response = await send(*arguments, **options)
            if left:
                skipped.append(left.pop(0))
                if meanwhile:
                    await meanwhile()
            return response

        monkeypatch.setattr(Leases, method, delayed)
        return left

    return delay


@pytest.mark.parametrize("late_s", [400, 600])
async def test_late_grant_is_renewed_before_it_is_returned(late, late_s) -> None:
    late("take", late_s, late_s)
    async with AsyncClient() as client:
        async with client.lock("a", ttl_s=500, wait_s=0) as held:
            assert not held.lost
        assert (await client.lock.acquire("b", ttl_s=500)).expires_in_s > 400


async def test_late_grant_that_passed_to_another_holder_is_not_returned(late) -> None:
    async def pass_on() -> None:
        await force_release(client)
        await client.lock.acquire("a", owner="next")

    late("take", 600, meanwhile=pass_on)
    async with AsyncClient() as client:
        with pytest.raises(Conflict, match="next"):
            await client.lock("a", ttl_s=500, wait_s=0).acquire()


async def test_lock_is_withdrawn_if_every_response_is_late(late) -> None:
    late("take", 600)
    late("renew", *[600] * 100)
    async with AsyncClient() as client:
        with pytest.raises(OutcomeUnknown):
            await client.lock("a", ttl_s=500, wait_s=0).acquire()
        await until(lambda: is_free(client), limit_s=10)


async def test_late_renewal_is_followed_by_the_next_immediately(late) -> None:
    async def has_renewed() -> bool:
        return not renewals

    late("take", 200)
    renewals = late("renew", 200, 200, 0)
    async with AsyncClient() as client, client.lock("a", ttl_s=500) as held:
        await until(has_renewed, limit_s=10)
        assert not held.lost
