"""A short scenario for each rule of docs/decisions/consensus.md, and the loss that occurs without them."""

import asyncio
from functools import partial

import pytest

from raftos.consensus.takeover import Takeover
from raftos.node.copies import repair_endpoints
from raftos.scheduler.holders import Holders
from tests.simulation.system import copies, faults
from tests.simulation.system.cluster import simulate

pytestmark = pytest.mark.timeout(300)


def test_copy_is_rejected_by_its_running_original():
    async def scenario(cluster):
        original, *others = cluster.members
        copy = cluster.copy(original)
        with cluster.network.delayed([copy], others):
            cluster.boot(copy)
            await copies.until_rejected(cluster, [copy])
        async with cluster.client() as client:
            [warning] = (await client.status()).warnings
        assert all(host.address in warning.message for host in (original, copy))

    simulate(scenario)


def test_copy_with_the_same_address_replaces_no_live_link():
    async def scenario(cluster):
        original = cluster.members[0]
        copy, links = cluster.copy(original), dict(original.driver._replica.core.links)
        copy.advertised = original.address
        with cluster.network.delayed([copy], [original]):
            cluster.boot(copy)
            await asyncio.sleep(1)
        assert original.driver._replica.core.links == links

    simulate(scenario)


def test_copy_without_the_last_write_cannot_take_over():
    async def scenario(cluster):
        original, lagging = cluster.followers()
        copy = cluster.copy(original)
        with faults.partition(cluster, lagging):
            await copies.put(cluster, [cluster.leader()], "last")
            cluster.kill(original)
        cluster.boot(copy)
        await copies.until_rejected(cluster, [copy])

    simulate(scenario)


def test_moved_member_reserves_its_id_before_it_has_links():
    async def scenario(cluster):
        *others, original = cluster.members  # The highest id waits a second before it dials.
        cluster.kill(original)
        copy, original.may_be_rejected = cluster.copy(original), True
        await asyncio.sleep(0.1)
        cluster.boot(copy)
        await cluster.until("the move", lambda: copy.driver and not copy.driver.takeover.is_moving)
        cluster.boot(original)
        await asyncio.sleep(2)
        assert copy.driver.status().connected == tuple(each.name for each in others)

    simulate(scenario)


def test_part_of_a_whole_copy_does_not_replace_a_late_original():
    async def scenario(cluster):
        late = cluster.members[2]
        cluster.kill(late)
        copied = await copies.snapshots(cluster, cluster.members, skew_s=0)
        for host in (*copied, late):
            cluster.boot(host)
            await asyncio.sleep(1)
        await copies.until_rejected(cluster, copied)

    simulate(scenario)


def test_copied_majority_never_contacts_the_missing_original():
    async def scenario(cluster):
        moved = await copies.snapshots(cluster, cluster.members[:2])
        for host in cluster.members:
            cluster.kill(host)
        for host in moved:
            cluster.boot(host)
        await cluster.until("the start", lambda: moved[0].driver)
        config, original = moved[0].driver._config, cluster.members[2]
        assert repair_endpoints(config, [original.endpoint]) == []
        await copies.put(cluster, moved, "copy")
        cluster.network.connections.clear()
        cluster.boot(original)
        async with cluster.client(*moved) as client:
            await client.files.put("/copy", cluster.random.randbytes(copies.LARGE_BYTES))
        await asyncio.sleep(2)
        assert [each for each in cluster.network.connections if original in each] == []
        assert repair_endpoints(config, [moved[1].endpoint]) == [moved[1].endpoint]

    simulate(scenario)


@pytest.mark.slow
def test_agents_copy_takes_over_if_restarted_just_after_its_rejection():
    async def scenario(cluster):
        (original,), responses, reject = cluster.agents, [], Holders.rejection
        cluster.patch.setattr(
            Holders, "rejection", lambda *args: responses.append(reject(*args)) or responses[-1]
        )
        cluster.boot(copy := cluster.copy(original))
        await cluster.until("the rejection as a copy", lambda: any(each.is_copy for each in responses))
        await asyncio.sleep(0.2)
        cluster.kill(original, power_cut=True)
        cluster.kill(copy)
        cluster.boot(copy)
        async with cluster.client() as client:
            task = await client.tasks.submit(("work", "0.2", "0"))
            assert (await client.tasks.wait(task.id, timeout_s=20)).state == "succeeded"

    simulate(scenario, agents=1)


@pytest.mark.nightly
def test_random_copies_lose_a_write_without_the_rules(monkeypatch):
    async def take_over(self, _fail):
        self.is_moving = False
        self._probed.set()

    monkeypatch.setattr(Takeover, "_run", take_over)
    monkeypatch.setattr(Takeover, "admit", lambda *_: True)
    failures = []
    for seed in range(12):
        with pytest.raises(Exception) as failure:  # noqa: PT011 - the cluster breaks in many ways
            simulate(partial(copies.under_writes, copies.beside_the_originals), seed, trace=False)
        failures.append(str(failure.value))
        if "lost ['original/" in failures[-1] or "replaces committed entry" in failures[-1]:
            return
    pytest.fail(f"no write was lost: {failures}")
