"""Ordinary Python that could make replicas differ, and callers that could hold each other up."""

import asyncio
import dataclasses
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import msgspec
import pytest

import raftos
from raftos.client.replicated import QueueCounts, log, watchdog
from raftos.client.replicated.schema import schema_of
from raftos.errors import Conflict, Diverged, InvalidInput, NoQuorum, OutcomeUnknown
from tests.unit.replicated.classes import MISTAKES, Seats, two_processes


class Ticket(msgspec.Struct):
    serial: int = msgspec.field(default_factory=itertools.count().__next__)


@dataclasses.dataclass(eq=False)
class Identified:
    number: int = 0


@dataclasses.dataclass(frozen=True)
class Point:
    x: float


@dataclasses.dataclass
class Price:
    cents: int

    def __post_init__(self):
        self.cents *= 100


class Refused(Exception):
    def __init__(self, *, tickets):
        super().__init__(tickets)
        self.tickets = tickets


class Office(raftos.Replicated):
    tickets: list[Ticket] = []

    @raftos.command
    def add(self, ticket: Ticket) -> None:
        self.tickets.append(ticket)

    @raftos.command
    def measure(self, points: dict[Point, int]) -> int:
        return len(points)

    @raftos.command
    def refuse(self) -> None:
        raise Refused(tickets=self.tickets)

    @raftos.query
    def complain(self):
        raise Refused(tickets=self.tickets)


def schema_with(hint, default):
    return schema_of(type("One", (raftos.Replicated,), {"__annotations__": {"a": hint}, "a": default}))


@pytest.mark.parametrize("value", [Ticket(), Identified()])
def test_mutable_struct_in_two_places_is_noticed(value):
    with pytest.raises(InvalidInput, match="another place"):
        schema_with(list[type(value)], [value, value])


@pytest.mark.parametrize("value", [Point(1), Point(float("nan")), QueueCounts(0, 0, 0, 0), (1, 2)])
def test_immutable_value_can_be_in_two_places(value):
    assert schema_with(list[type(value)], [value, value]).initial_state


def test_value_that_decoding_changes_is_noticed():
    with pytest.raises(InvalidInput, match="__post_init__"):
        schema_with(Price, Price(1))


@pytest.mark.parametrize("field", [dataclasses.field, msgspec.field])
def test_default_factory_gets_advice(field):
    with pytest.raises(InvalidInput, match="plain default"):
        schema_with(list[int], field(default_factory=list))


async def test_caller_fills_in_the_defaults_of_a_struct(tmp_path):
    async with two_processes(tmp_path) as (_, one, _):
        office = await one.open("o", Office)
        await office.add({})
        assert (await one.snapshot(office)).snapshot == 1


def test_argument_can_have_structs_as_keys():
    points = {Point(x): x for x in range(20)}
    assert schema_of(Office).commands["measure"].encode((points,), {})


async def test_exception_carries_copies(tmp_path):
    async with two_processes(tmp_path) as (_, one, _):
        office = await one.open("o", Office)
        await office.add(Ticket())
        for method in (office.refuse, office.complain):
            with pytest.raises(Refused) as raised:
                await method()
            raised.value.tickets.clear()
            raised.value.args[0].clear()
        assert (await one.snapshot(office)).snapshot == 2


async def test_migration_repairs_a_field_that_keeps_its_type(tmp_path, monkeypatch):
    class Careless(Seats, version=2, previous=Seats):
        pass

    class Corrected(Seats, version=2, previous=Seats):
        @raftos.migration
        def repair(self, old):
            del self.taken["1"]

    monkeypatch.setitem(MISTAKES, "none", lambda seats: seats.taken.setdefault("1"))
    async with two_processes(tmp_path) as (_, one, _):
        seats = await one.open("s", Seats)
        await seats.misbehave("none")
        with pytest.raises(Diverged):
            await one.snapshot(seats)
        with pytest.raises(Conflict):
            await one.upgrade(await one.open("s", Careless))
        corrected = await one.open("s", Corrected)
        await one.upgrade(corrected)
        assert await corrected.get("taken") == {"before": "ada"}


async def test_discarded_replica_is_not_reused_while_a_reader_has_its_lock(tmp_path):
    async with two_processes(tmp_path) as (_, one, _):
        seats = await one.open("s", Seats)
        replicator = seats.__raftos__.instance.replicator
        replica = replicator.replica
        with pytest.raises(OutcomeUnknown):
            await seats.misbehave("memory")
        with replica.lock:
            assert replicator.replica is None


async def test_fork_keeps_the_replica_unless_a_method_is_running(tmp_path):
    async with two_processes(tmp_path) as (_, one, _):
        replicator = (await one.open("s", Seats)).__raftos__.instance.replicator
        replicator.after_fork()
        assert not replicator.replica.lock.locked()
        with replicator.replica.lock:
            replicator.after_fork()
        assert replicator.replica is None


async def test_follower_ignores_an_instance_with_a_longer_name(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        cached = one.stale(await one.open("s", Seats))
        seats = await other.open("s", Seats)
        neighbour = await other.open("s2", Seats)
        await one.wait(cached, timeout_s=1)
        await asyncio.gather(neighbour.book("theirs"), seats.book("ours"))
        await asyncio.sleep(1)
        assert await cached.get("taken") == {"ours": "ada"}


async def test_callers_share_one_timeout_in_an_outage(tmp_path, monkeypatch):
    requests = []

    async def time_out(_log, after):
        requests.append(after)
        await asyncio.sleep(10)
        raise NoQuorum("no leader")

    async with two_processes(tmp_path) as (_, one, _):
        cached = one.stale(await one.open("s", Seats))
        monkeypatch.setattr(log.Log, "read", time_out)
        await asyncio.gather(*(cached.get("taken") for _ in range(20)))
        assert len(requests) <= 2


@pytest.mark.real_time
async def test_cancelled_stale_queries_behind_a_slow_method_start_no_threads(tmp_path):
    may_end = threading.Event()
    async with two_processes(tmp_path) as (_, one, _):
        cached = one.stale(await one.open("s", Seats))
        await cached.get("taken")
        threads_before = threading.active_count()
        for _ in range(20):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(cached.run(lambda _: may_end.wait(60)), 0.005)
        assert threading.active_count() < threads_before + 10
        may_end.set()
        assert await cached.get("taken") == {}


@pytest.mark.real_time
async def test_calls_work_while_the_applications_pool_is_busy(tmp_path):
    loop = asyncio.get_running_loop()
    may_end = threading.Event()
    async with two_processes(tmp_path) as (_, one, _):
        await one.list()
        loop.set_default_executor(ThreadPoolExecutor(1))
        job = loop.run_in_executor(None, may_end.wait, 10)
        seats = await one.open("s", Seats)
        await seats.book("1")
        await one.snapshot(seats)
        await seats.get("taken")
        await one.stale(seats).get("taken")
        may_end.set()
        assert await job


@pytest.mark.real_time
async def test_long_record_is_named_and_still_returns(tmp_path, monkeypatch, caplog):
    may_end = threading.Event()
    monkeypatch.setitem(MISTAKES, "slow", lambda _: may_end.wait(60))
    monkeypatch.setattr(watchdog, "SLOW_S", 0.05)
    async with two_processes(tmp_path) as (_, one, _):
        seats = await one.open("s", Seats)
        await seats.book("1")
        call = asyncio.create_task(seats.misbehave("slow"))
        await asyncio.wait([call], timeout=0.2)
        for _ in range(100):
            if "record 2" in caplog.text:
                break
            await asyncio.sleep(0.1)
        may_end.set()
        await call
        assert caplog.text.count("record 2 of the instance 's' has run") == 1


async def test_method_gets_a_whole_period_after_its_client_is_closed(monkeypatch):
    job = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(watchdog, "in_thread", lambda _: job)
    guard = watchdog.Watchdog(Mock(), "s")
    call = asyncio.create_task(guard.run(Mock(), print))
    await asyncio.sleep(0.9 * watchdog.SLOW_S)
    await guard.aclose()
    await asyncio.sleep(0.9 * watchdog.SLOW_S)
    assert not call.done()
    job.set_result("sold")
    assert await call == "sold"
