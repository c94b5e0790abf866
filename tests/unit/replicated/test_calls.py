"""Calls, snapshots, versions and repair of replicated classes, through the SDK and a member."""

import asyncio
import random
import threading
import time
from collections import deque
from datetime import timedelta
from functools import reduce

import pytest

import raftos
from raftos.client.replicated import log, replicator
from raftos.client.replicated.schema import schema_of
from raftos.errors import Conflict, Denied, Diverged, Fault, InvalidInput, NotFound, OutcomeUnknown, TooLarge
from raftos.state.domains.replicated import AppendRecord, StoreSnapshotPart, queries
from tests.unit.api.restricted import client_of
from tests.unit.replicated.classes import CountedSeats, Guest, Seats, trim, two_processes


async def test_processes_agree_and_get_copies(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        first = await one.open("s", Seats)
        second = await other.open("s", Seats)
        assert sorted(await asyncio.gather(first.book("1"), second.book("1", name="bob"))) == [False, True]
        guests = [Guest("ada", ("tea",))]
        (await first.seat(1, guests=guests)).clear()
        guests.clear()
        (await first.get("rows")).clear()
        for handle in (first, second):
            assert await handle.get("rows") == {(1, "A"): [Guest("ada", ("tea",))]}
        assert [name for name in dir(first) if "__" not in name] == [
            "book",
            "get",
            "misbehave",
            "run",
            "seat",
            "write",
        ]


async def test_bad_calls_append_nothing(tmp_path):
    async with two_processes(tmp_path) as (_, one, _):
        seats = await one.open("s", Seats)
        with pytest.raises(InvalidInput, match="`seat`"):
            await seats.book(12)
        with pytest.raises(TypeError):
            await seats.book()
        for note in ("x" * 300_000, reduce(lambda inner, _: [inner], range(70), [])):
            with pytest.raises(TooLarge):
                await seats.write(note)
        with pytest.raises(InvalidInput):
            await seats.run(lambda state: state.book("1"))
        with pytest.raises(AttributeError):
            await seats.run(lambda state: setattr(state, "note", 1))
        assert (await one.list())[0].last == 0


@pytest.mark.parametrize(("how", "error"), [("raise", KeyError), ("attribute", AttributeError)])
async def test_changes_before_an_exception_stay(tmp_path, how, error):
    async with two_processes(tmp_path) as (_, one, other):
        with pytest.raises(error):
            await (await one.open("s", Seats)).misbehave(how)
        assert await (await other.open("s", Seats)).get("taken") == {"before": "ada"}


async def test_short_lived_writers_keep_the_log_short_for_a_frozen_one(tmp_path, monkeypatch):
    monkeypatch.setattr(replicator, "MIN_LOG_BYTES", 150)
    async with two_processes(tmp_path) as (api, one, _):
        frozen = await one.open("s", Seats)
        await frozen.seat(1, guests=[Guest("ada", ("tea",))])
        for seat in "987654321":
            async with client_of(api) as client:
                await (await client.replicated.open("s", Seats)).book(seat)
        [before] = await one.list()
        await trim(api)
        [after] = await one.list()
        assert after.first == after.snapshot >= 7
        assert after.stored_bytes < before.stored_bytes / 2
        assert not await frozen.book("9", "bob")
        assert list(await frozen.get("taken")) == list("987654321")
        assert await frozen.get("rows") == {(1, "A"): [Guest("ada", ("tea",))]}


async def test_unfinished_snapshot_trims_nothing_and_is_freed(tmp_path, monkeypatch):
    monkeypatch.setattr(log, "MAX_DATA_BYTES", 100)
    note = random.Random(1).randbytes(300)
    async with two_processes(tmp_path) as (api, one, other):
        seats = await one.open("s", Seats)
        await seats.write(note)
        [before] = await one.list()
        part = StoreSnapshotPart("s", before.epoch, 1, "killed", 9, 0, 2, b"half")
        await api.member.submit_own(part, time.monotonic() + 60)
        await trim(api)
        assert await one.list() == [before]
        await one.snapshot(seats)
        await trim(api)
        assert await (await other.open("s", Seats)).get("note") == note


@pytest.mark.parametrize("how", ["tuple", "alias", "object"])
async def test_command_can_correct_a_state_that_does_not_fit(tmp_path, monkeypatch, caplog, how):
    monkeypatch.setattr(replicator, "MIN_LOG_BYTES", 1)
    async with two_processes(tmp_path) as (_, one, other):
        seats = await one.open("s", Seats)
        await seats.misbehave(how)
        assert await seats.book("1")
        assert "does not fit its types" in caplog.text
        assert "rewind" not in caplog.text
        with pytest.raises(Diverged, match="'s'"):
            await one.snapshot(seats)
        assert (await one.list())[0].snapshot == 0
        await (await other.open("s", Seats)).write(None)
        assert (await one.snapshot(seats)).snapshot == 3
        assert list(await seats.get("taken")) == ["before", "1"]


@pytest.mark.parametrize("how", ["tuple", "alias", "object"])
async def test_upgrade_can_correct_a_state_that_does_not_fit(tmp_path, how):
    async with two_processes(tmp_path) as (_, one, _):
        seats = await one.open("s", Seats)
        await seats.misbehave(how)
        assert (await one.upgrade(await one.open("s", CountedSeats))).snapshot == 2


async def test_query_that_changed_the_state_needs_only_a_retry(tmp_path):
    async with two_processes(tmp_path) as (_, one, _):
        seats = await one.open("s", Seats)
        await seats.book("1")
        await seats.run(lambda state: state.taken.setdefault("2", "bob"))
        with pytest.raises(Diverged, match="try again") as raised:
            await one.snapshot(seats)
        assert "rewind" not in raised.value.message
        assert (await one.snapshot(seats)).snapshot == 1


async def test_divergence_stops_commands_until_an_upgrade_repairs_it(tmp_path, monkeypatch):
    monkeypatch.setattr(replicator, "MIN_LOG_BYTES", 1)
    async with two_processes(tmp_path) as (_, one, _):
        seats = await one.open("s", Seats)
        await seats.misbehave("random")
        with pytest.raises(Diverged, match="'s'"):
            await seats.book("1")
        assert (await one.list())[0].snapshot == 0
        with pytest.raises(Diverged, match="--keep-records --to RECORD"):
            await one.open("s", CountedSeats)
        await one.rewind(await one.plan_rewind("s", 0, keep_records=True))
        corrected = await one.open("s", CountedSeats)
        await one.upgrade(corrected)
        assert await corrected.total() == 1


async def test_rewind_frees_a_stuck_instance_and_replicas_notice(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        seats = await one.open("s", Seats)
        await seats.book("dropped")
        idle = await other.open("s", Seats)
        outdated_plan = await one.plan_rewind("s", 0)
        with pytest.raises(OutcomeUnknown, match="MemoryError"):
            await seats.misbehave("memory")
        with pytest.raises(Fault, match="record 2"):
            await seats.book("1")
        with pytest.raises(Conflict):
            await one.rewind(outdated_plan)
        plan = await one.plan_rewind("s", 0)
        assert [each.calls for each in plan.dropped] == [
            [["book", "dropped", "ada"]],
            [["misbehave", "memory"]],
        ]
        await one.rewind(plan)
        await seats.book("kept")
        assert await idle.book("dropped", "bob")
        await one.remove("s")
        with pytest.raises(NotFound):
            await idle.get("taken")


@pytest.mark.parametrize("problem", ["damaged", "missing"])
async def test_bad_record_is_an_error(tmp_path, monkeypatch, problem):
    async with two_processes(tmp_path) as (api, one, _):
        seats = await one.open("s", Seats)
        data = log.pack_calls([schema_of(Seats).commands["book"].encode(("1",), {})])
        for each in (data.replace(b"ada", b"bob"), data):
            await api.member.submit_own(
                AppendRecord("s", 1, schema_of(Seats).layout, each), time.monotonic() + 60
            )
        if problem == "missing":
            monkeypatch.setattr(
                queries, "_RECORDS", queries._RECORDS.replace("WHERE", "WHERE number != 1 AND")
            )
        with pytest.raises(Fault, match=f"record 1 .* is {problem}"):
            await seats.get("taken")


async def test_record_without_a_checksum_needs_the_current_version_and_layout(tmp_path):
    """Clients of 0.9.0 send no checksum, so nothing else stops their calls after an upgrade."""
    async with two_processes(tmp_path) as (api, one, _):
        await one.open("s", Seats)
        await one.upgrade(await one.open("s", CountedSeats))
        (upgraded,) = await one.list()
        old_layout = schema_of(Seats).layout
        new_layout = schema_of(CountedSeats).layout
        for version, layout in [(1, old_layout), (1, new_layout), (2, old_layout)]:
            with pytest.raises(Conflict):
                await api.member.submit_own(AppendRecord("s", version, layout, b"x"), time.monotonic() + 60)
        assert (await one.list())[0].last == upgraded.last


async def test_new_class_behaves_as_the_old_one_until_the_upgrade(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        old = await one.open("s", Seats)
        new = await one.open("s", CountedSeats)
        bystander = await other.open("s", CountedSeats)
        await new.book("1")
        await old.book("2")
        with pytest.raises(Conflict, match="upgrade"):
            await new.total()
        await one.upgrade(new)
        with pytest.raises(Conflict, match="upgraded to version 2"):
            await old.book("lost")
        await bystander.book("3")
        await one.upgrade(new)

        class WithoutPredecessor(CountedSeats, version=2):
            pass

        assert await (await other.open("s", WithoutPredecessor)).total() == 3


async def test_failing_migration_and_changed_class_change_nothing(tmp_path):
    class Changed(Seats):
        extra: int = 0

    async with two_processes(tmp_path) as (_, one, _):
        old = await one.open("s", Seats)
        await old.book("unlucky")
        with pytest.raises(Conflict, match="AssertionError"):
            await one.upgrade(await one.open("s", CountedSeats))
        with pytest.raises(Conflict, match="needs a new version"):
            await one.open("s", Changed)
        assert await old.book("1")


async def test_reader_follows_without_queries_and_writes_nothing(tmp_path, monkeypatch):
    async with two_processes(tmp_path) as (api, one, _), client_of(api) as admin:
        token = (await admin.access.create_token("viewer", policies=["unrestricted"])).token
        async with client_of(api, token) as client:
            viewer = client.replicated
            with pytest.raises(NotFound):
                await viewer.open("s", Seats)
            writer = await one.open("s", Seats)
            seats = await viewer.open("s", Seats)
            with pytest.raises(Denied):
                await seats.book("1")
            assert not await viewer.wait(seats, timeout_s=1)
            waiting = asyncio.create_task(
                viewer.wait(seats, lambda state: state.taken.get("2"), timeout_s=60)
            )
            await asyncio.sleep(1)
            with monkeypatch.context() as patch:
                patch.delattr(log.Log, "read")
                await writer.book("1")
                await writer.book("2", "bob")
                assert await waiting == "bob"
                assert len(await viewer.stale(seats).get("taken")) == 2
            await one.remove("s")
            await asyncio.sleep(1)
            with pytest.raises(NotFound):
                await viewer.stale(seats).get("taken")


@pytest.mark.real_time
async def test_slow_method_blocks_no_other_request(tmp_path):
    has_begun = threading.Event()
    may_end = threading.Event()
    async with two_processes(tmp_path) as (_, one, _):
        seats = await one.open("s", Seats)
        slow = asyncio.create_task(seats.run(lambda _: has_begun.set() or may_end.wait(60)))
        await asyncio.to_thread(has_begun.wait, 60)
        await one.list()
        may_end.set()
        assert await slow


@pytest.mark.parametrize(
    ("body", "advice"),
    [
        ({"__annotations__": {"a": dict[str, set[int]]}, "a": {}}, "use a dict with None"),
        ({"__annotations__": {"a": deque[int]}, "a": deque()}, "use a list"),
        ({"__annotations__": {"a": timedelta | None}, "a": None}, "use an int"),
        ({"__annotations__": {"a": int}}, "needs a default"),
        ({"__annotations__": {"a": int}, "a": "text"}, "Expected `int`"),
        ({"a": []}, "declare it"),
        ({"__init__": lambda self: None}, "defaults"),
        ({"add": raftos.command(lambda self, amount: None)}, "with a type"),
    ],
)
def test_unusable_class_is_refused(body, advice):
    with pytest.raises(InvalidInput, match=advice):
        schema_of(type("Bad", (raftos.Replicated,), body))


def test_stored_layouts_never_change():
    assert schema_of(Seats).layout == "04277ebf456a01fd"
    assert schema_of(raftos.WorkQueue).layout == "0c6a241df024eff5"
