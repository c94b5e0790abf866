"""A member that is behind neither grants nor finally denies."""

import asyncio
import time
from contextlib import suppress

import pytest

from raftos.errors import Denied, NoQuorum, Unauthorized, Unavailable
from tests.simulation.system.cluster import simulate
from tests.simulation.system.liveness import lasting_faults

slow = pytest.mark.slow

CALLS = {
    "put": lambda client: client.kv.put("stolen", "x"),
    "get": lambda client: client.kv.get("a", default=None),
    "download": lambda client: client.files.cat("/file"),
    "read_secret": lambda client: client.secrets.get("password"),
    "write_secret": lambda client: client.secrets.set("password", "x"),
    "transfer": lambda client: client.leader.transfer(),
}


def count_barriers(cluster, member):
    calls = []
    read_barrier = member.driver.read_barrier

    def counted(*arguments, **options):
        calls.append(arguments)
        return read_barrier(*arguments, **options)

    cluster.patch.setattr(member.driver, "read_barrier", counted)
    return calls


async def restricted_token(admin):
    await admin.access.set_policy("app", write=["kv:old"])
    token = await admin.access.create_token("user", policies=["app"])
    await asyncio.sleep(1)
    return token.token


@slow
@pytest.mark.parametrize("fault", [lasting_faults.cut_singly, lasting_faults.dead])
def test_revoked_token_is_refused_by_a_member_that_returns(fault):
    async def scenario(cluster):
        behind = cluster.followers()[0]

        async def is_served(call):
            async with cluster.client(behind, token=token.token, attempt_timeout_s=9) as client:
                with suppress(Unauthorized):
                    await call(client)
                    return True
            return False

        async with cluster.client(cluster.leader()) as admin:
            await admin.files.put("/file", b"x")
            await admin.secrets.set("password", "old")
            token = await admin.access.create_token("admin")
            await asyncio.sleep(1)
            with cluster.network.delayed([cluster.leader()], [behind], 0.2):
                with fault(cluster, [behind]):
                    await admin.access.revoke_token(token.id)
                    await asyncio.sleep(2)
                    calls = {name: asyncio.create_task(is_served(call)) for name, call in CALLS.items()}
                    await asyncio.sleep(0.5)
                assert [name for name, call in calls.items() if await call] == []
            assert await admin.kv.get("stolen", default=None) is None

    simulate(scenario)


@slow
@pytest.mark.parametrize("fault", [lasting_faults.full_disks, lasting_faults.hung_disks])
def test_member_that_cannot_apply_forwards_writes_only_until_access_changes(fault):
    async def scenario(cluster):
        behind = cluster.followers()[0]
        async with cluster.client(cluster.leader()) as admin, cluster.client(behind) as local_admin:
            token = await admin.access.create_token("user", policies=["unrestricted"])
            await asyncio.sleep(1)
            async with cluster.client(behind, token=token.token, timeout_s=2) as client:
                with fault(cluster, [behind]):
                    await client.kv.put("a", "allowed")
                    await asyncio.sleep(1)
                    await admin.access.revoke_token(token.id)
                    with pytest.raises(NoQuorum):
                        await client.kv.put("a", "revoked")
                    assert (await admin.kv.get("a")).value == b"allowed"
                    await local_admin.kv.delete("a")

    simulate(scenario)


@slow
def test_new_grant_is_served_beside_a_member_that_is_cut_off():
    async def scenario(cluster):
        behind, other = cluster.followers()
        async with cluster.client(cluster.leader()) as admin:
            token = await restricted_token(admin)
            with lasting_faults.cut_singly(cluster, [behind]):
                await admin.access.set_policy("app", write=["kv:new", "files:/"])
                for call in (
                    lambda client: client.kv.put("new", "x"),
                    lambda client: client.kv.get("new"),
                    lambda client: client.files.put("/new", b"x"),
                    lambda client: client.kv.get("new", stale=True),
                    *[lambda client: anext(aiter(client.kv.watch("new", since=0)))] * 4,
                ):
                    async with cluster.client(behind, other, token=token, timeout_s=25) as client:
                        await call(client)

    simulate(scenario)


@slow
@pytest.mark.parametrize("endpoints", [1, 3])
def test_denial_in_an_outage_is_raised_after_one_round(endpoints):
    async def scenario(cluster):
        async with cluster.client() as admin:
            token = await restricted_token(admin)
        with lasting_faults.cut_singly(cluster, cluster.members):
            async with cluster.client(*cluster.members[:endpoints], token=token, timeout_s=60) as client:
                for call in CALLS.values():
                    began_s = time.monotonic()
                    with pytest.raises(Denied) as raised:
                        await call(client)
                    assert not raised.value.retryable
                    assert time.monotonic() - began_s < 5
                assert await client.kv.get("old", default=None, stale=True) is None
                assert (await client.access.whoami()).role == "user"
                assert (await client.status()).leader is None

    simulate(scenario)


@slow
def test_allowed_calls_add_no_barrier_and_denied_ones_share_theirs():
    async def scenario(cluster):
        member = cluster.followers()[0]
        async with cluster.client() as admin:
            token = await restricted_token(admin)
        await asyncio.sleep(5)
        barriers = count_barriers(cluster, member)
        async with cluster.client(member, token=token) as client:
            await client.kv.put("old", "x")
            assert len(barriers) == 0
            await client.kv.get("old")
            assert len(barriers) == 1

        async def be_denied():
            async with cluster.client(member, token=token) as client:
                with pytest.raises(Denied):
                    await client.kv.get("other")

        rounds = cluster.leader().driver._replica.barriers
        before = rounds._round_id
        await asyncio.gather(*(be_denied() for _ in range(100)))
        assert 1 <= rounds._round_id - before <= 20

    simulate(scenario)


@slow
def test_writes_are_applied_once_and_locks_are_kept_while_access_keeps_changing():
    async def scenario(cluster):
        async def keep_changing():
            while True:
                with suppress(Unavailable):
                    await admin.access.create_token("viewer", policies=["unrestricted"])

        async with cluster.client() as admin:
            token = await admin.access.create_token("user", policies=["unrestricted"])
            async with cluster.client(*cluster.followers(), token=token.token) as client:
                lock = await client.lock("held").acquire()
                for member in cluster.members:
                    member.sync_s = 0.3
                changing = asyncio.create_task(keep_changing())
                assert [await client.kv.increment("a") for _ in range(20)] == list(range(1, 21))
                changing.cancel()
                assert not lock.lost

    simulate(scenario)


@slow
def test_write_that_another_member_may_have_applied_is_not_reported_as_denied():
    async def scenario(cluster):
        behind, other = cluster.followers()
        here = asyncio.get_running_loop().host
        async with cluster.client(cluster.leader()) as admin:
            token = await restricted_token(admin)
            with lasting_faults.cut_singly(cluster, [behind]):
                await admin.access.set_policy("app", write=["kv:new"])
                async with cluster.client(behind, other, token=token) as client:
                    with cluster.network.delayed([other], [here], 5):
                        write = asyncio.create_task(client.kv.increment("new"))
                        await asyncio.sleep(2)
                        assert (await admin.kv.get("new")).value == b"1"
                    assert await write == 1

    simulate(scenario)
