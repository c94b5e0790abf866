"""Older snapshots stay within their limits, and a rewind rebuilds the state from them."""

import pytest

from raftos.client.replicated.log import Log
from raftos.client.replicated.schema import schema_of
from raftos.errors import Conflict, LimitReached
from raftos.state.domains.replicated import HISTORY_BYTES, history
from tests.unit.api.restricted import client_of
from tests.unit.replicated.classes import MISTAKES, CountedSeats, Seats, trim, two_processes


async def add_snapshot(api, replicated, seats, days=0, size_bytes=0):
    """Append a record that leaves the state small, store a snapshot, and trim."""
    await seats.book("1", "x" * size_bytes)
    await replicated.snapshot(seats)
    await trim(api, days)


async def snapshots_of(replicated, name="s"):
    [instance] = await replicated.list(name)
    plan = await replicated.plan_rewind(name, instance.last, keep_records=True)
    return [each.number for each in plan.snapshots]


async def test_rewind_undoes_a_broken_helper_across_an_upgrade(tmp_path, monkeypatch):
    async with two_processes(tmp_path) as (api, one, other):
        with pytest.raises(KeyError):
            await (await one.open("s", Seats)).misbehave("helper")
        seats = await one.open("s", CountedSeats)
        await one.upgrade(seats)
        await add_snapshot(api, one, seats)
        monkeypatch.setitem(MISTAKES, "helper", lambda state: state.book("lost"))
        repaired = await other.open("s", CountedSeats)
        assert await repaired.total() == 2
        with pytest.raises(Conflict):
            await one.plan_rewind("s", 0)
        rewound = await one.rewind(await one.plan_rewind("s", 1, keep_records=True))
        assert rewound.last == 3
        assert rewound.history.size_bytes == 0
        await trim(api, days=30)
        assert await repaired.total() == 3
        assert list(await seats.get("taken")) == ["before", "lost", "1"]


@pytest.mark.parametrize("keep_records", [False, True])
async def test_snapshot_from_before_a_rewind_is_rejected(tmp_path, keep_records):
    async with two_processes(tmp_path) as (_, one, other):
        seats = await one.open("s", Seats)
        await seats.book("1")
        [before] = await one.list()
        state = await seats.run(lambda state: schema_of(Seats).encode(state))
        await one.rewind(await one.plan_rewind("s", 0, keep_records=keep_records))
        await seats.book("2")
        with pytest.raises(Conflict):
            await Log(one._core, "s").store_snapshot(before.epoch, before.last, state)
        assert "2" in await (await other.open("s", Seats)).get("taken")


async def test_two_snapshots_stay_a_day_apart_and_for_a_week(tmp_path):
    async with two_processes(tmp_path) as (api, one, _):
        seats = await one.open("s", Seats)
        for days, expected in [(0, [0, 1]), (0.9, [0, 2]), (1.1, [0, 2, 3]), (2, [0, 2, 4]), (5, [2, 4, 5])]:
            await add_snapshot(api, one, seats, days)
            assert await snapshots_of(one) == expected
        with pytest.raises(Conflict, match="from 2 to 5"):
            await one.plan_rewind("s", 1, keep_records=True)
        outdated_plan = await one.plan_rewind("s", 2, keep_records=True)
        await trim(api, days=9)
        assert await snapshots_of(one) == [4, 5]
        with pytest.raises(Conflict, match="does not reach"):
            await one.rewind(outdated_plan)
        await trim(api, days=13)
        assert await snapshots_of(one) == [5]
        assert api.machine.tallies[HISTORY_BYTES] == 0


async def test_busy_instance_keeps_some_history_within_its_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(history, "MAX_INSTANCE_BYTES", 10_000)
    async with two_processes(tmp_path) as (api, one, _):
        seats = await one.open("s", Seats)
        sizes = []
        for _ in range(25):
            await add_snapshot(api, one, seats, size_bytes=1000)
            sizes.append((await one.list())[0].history.size_bytes)
        assert max(sizes) <= 10_000
        assert min(sizes[5:]) > 3_000


async def test_largest_history_gives_way_in_a_full_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(history, "MAX_CLUSTER_BYTES", 10_000)
    async with two_processes(tmp_path) as (api, one, _):
        for name, size_bytes in [("a", 1000), ("b", 7000), ("c", 3000)]:
            await add_snapshot(api, one, await one.open(name, Seats), size_bytes=size_bytes)
        assert [each.history.first for each in await one.list()] == [0, 1, 0]


async def test_history_is_outside_the_quota_and_goes_with_its_instance(tmp_path):
    async with two_processes(tmp_path) as (api, one, _), client_of(api) as admin:
        empty_bytes = api.machine.tallies["state.bytes"]
        await admin.quota.set("state.bytes", 2**20)
        seats = await one.open("s", Seats)
        for _ in range(6):
            await add_snapshot(api, one, seats, size_bytes=200_000)
        [instance] = await one.list()
        assert instance.history.size_bytes == api.machine.tallies[HISTORY_BYTES] > 2**20
        assert api.machine.tallies["state.bytes"] - empty_bytes == instance.stored_bytes < 5000
        with pytest.raises(LimitReached, match="raise the quota"):
            await one.rewind(await one.plan_rewind("s", 0, keep_records=True))
        await one.remove("s")
        assert api.machine.tallies["state.bytes"] == empty_bytes
        assert api.machine.tallies[HISTORY_BYTES] == 0
