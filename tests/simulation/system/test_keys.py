"""Directed faults for the SDK's writes, reads and locks."""

import asyncio
import json

import pytest
from msgspec.structs import replace

from raftos.client.http.pool import Request
from raftos.consensus.base import Role, Status
from raftos.errors import OutcomeUnknown, Unavailable
from raftos.member.reads import has_confirmed_leadership
from tests.simulation.system import faults
from tests.simulation.system.cluster import API_PORT, PEER_PORT, simulate


def test_acknowledged_write_is_synced_and_survives_a_blackout():
    async def scenario(cluster):
        async with cluster.client() as client:
            for member in cluster.followers():
                member.sync_s = 0.1
            for number in range(3):
                await client.kv.put("a", f"value {number}")
            journals = [host.disk.durable_content(f"data/journal/{1:020}.log") for host in cluster.members]
            assert sum(b"value 2" in (journal or b"") for journal in journals) >= 2
            with faults.blackout(cluster):
                pass
            assert (await client.kv.get("a")).version == 3

    simulate(scenario)


def test_lagging_member_and_deposed_leader_serve_no_old_value():
    async def scenario(cluster):
        leader, follower = cluster.leader(), cluster.followers()[0]
        async with cluster.client(leader, timeout_s=3) as old, cluster.client(follower) as new:
            with cluster.network.delayed([leader], [follower], 0.3):
                await old.kv.put("a", "1")
                assert (await new.kv.get("a")).version == 1
            with cluster.isolated(leader, port=PEER_PORT):
                await new.kv.put("a", "2")
                with pytest.raises(Unavailable):
                    await old.kv.get("a")
                with pytest.raises(Unavailable):
                    await old.kv.page("a")
                assert (await old.kv.get("a", stale=True)).version == 1

    simulate(scenario)


def test_cut_off_leader_serves_no_read_beside_a_write_that_it_did_not_commit():
    """A committed write replaces the read barrier of its batch, but a rejected one proves nothing."""
    items = [
        {"command": {"type": "kv.put", "key": "", "value": ""}},
        {"query": {"type": "kv.get", "key": "a"}},
    ]
    request = Request("POST", "/v1/batch", json.dumps({"items": items}).encode())

    async def scenario(cluster):
        leader = cluster.leader()
        async with cluster.client(leader) as client:
            await client.kv.put("a", "1")
            pool = client._core.open_pool()
            with cluster.isolated(leader, port=PEER_PORT):
                response = await pool.send(pool.pick(), request, 3)
        _, read = json.loads(response.body)["results"]
        assert read["error"]["retryable"]

    simulate(scenario)


@pytest.mark.parametrize(
    ("role", "term", "applied_index", "is_confirmed"),
    [
        (Role.LEADER, 2, 8, True),
        (Role.LEADER, 2, 7, False),
        (Role.LEADER, 3, 8, False),
        (Role.FOLLOWER, 2, 8, False),
    ],
)
def test_only_a_leaders_own_new_entry_replaces_a_read_barrier(role, term, applied_index, is_confirmed):
    indexes = {"commit_index": 5, "applied_index": 5, "last_index": 7, "synced_index": 7}
    before = Status("m1", role, "m1", term=2, voters=(), connected=(), has_quorum=True, **indexes)
    after = replace(before, term=term, applied_index=applied_index)
    assert has_confirmed_leadership(before, after) == is_confirmed


def test_write_with_lost_responses_is_applied_once():
    async def scenario(cluster):
        own = cluster.runtime.current.host
        async with cluster.client(timeout_s=4) as client:
            await client.kv.put("a", "1")
            with cluster.network.delayed(cluster.members[:2], [own], 60):
                assert (await client.kv.put("a", "2")).version == 2
            with cluster.network.delayed(cluster.members, [own], 60), pytest.raises(OutcomeUnknown):
                await client.kv.put("a", "3")
            assert (await client.kv.get("a")).version == 3

    simulate(scenario)


@pytest.mark.parametrize("held_s", [0, 2.3], ids=["acquisition", "renewal"])
def test_late_response_does_not_extend_a_lock(held_s):
    async def scenario(cluster):
        own, locks = cluster.runtime.current.host, []

        async def compete():
            async with cluster.client() as rival, rival.lock("a") as won:
                assert locks[0].lost
                assert won.token > locks[0].token

        async with cluster.client() as client:
            with cluster.network.delayed(cluster.members, [own], 0.8, API_PORT):
                locks.append(await client.lock("a", ttl_s=6).acquire())
                await asyncio.sleep(held_s)
            with cluster.network.delayed([own], cluster.members):
                await cluster.until("the next holder", cluster.spawn("rival", compete()).process.main.done)

    simulate(scenario)


@pytest.mark.slow
def test_calls_without_a_quorum_end_by_their_deadline():
    async def scenario(cluster):
        survivor = cluster.leader()
        with cluster.isolated(*cluster.followers()):
            async with cluster.client(survivor, timeout_s=2) as client:
                for call in (client.kv.put("a", "1"), client.kv.get("a")):
                    with pytest.raises(Unavailable):
                        await asyncio.wait_for(call, 2.5)
                assert len((await asyncio.wait_for(client.status(), 3)).nodes) == 3

    simulate(scenario)
