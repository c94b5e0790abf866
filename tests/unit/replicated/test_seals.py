"""A process that computes another state than the seal is stopped, and no other."""

import asyncio
import dataclasses
import itertools
from typing import Any

import msgspec
import pytest

import raftos
from raftos.client.replicated import digests
from raftos.client.replicated.replicator import Replicator
from raftos.client.replicated.schema import schema_of
from raftos.errors import Conflict, Diverged, OutcomeUnknown
from raftos.state.domains.replicated import AppendRecord, ReplicatedInstance, Seal, SealInstance
from tests.unit.api.harness import Api
from tests.unit.api.restricted import client_of
from tests.unit.replicated.classes import MISTAKES, Seats, trim, two_processes
from tests.unit.replicated.shop import edited, load

SOURCE = """
import logging
import math

import raftos

LIMIT = 100
log = logging.getLogger("shop")

def rounded(cents):
    return math.floor(cents)

class Shop(raftos.Replicated):
    total: int = 0

    @raftos.command
    def add(self, cents: float) -> int:
        log.debug("adding")
        self.total += min(rounded(cents), LIMIT)
        return self.total

    @raftos.query
    def get(self):
        return self.total
"""
EDITS = {
    "constant": edited("LIMIT = 100", "LIMIT = 50", SOURCE),
    "function": edited("math.floor", "math.ceil", SOURCE),
    "removed import": edited("import math\n", "", SOURCE),
}


@pytest.fixture(autouse=True)
def no_rest(monkeypatch):
    """Rests follow from real CPU time, so they would make the records that get a seal vary."""
    monkeypatch.setattr(digests, "MAX_REST_S", 0)


async def pause():
    await asyncio.sleep(1)


async def sealed(replicated):
    return (await replicated.list())[0].seal.number


@pytest.mark.parametrize("edit", EDITS)
async def test_edit_outside_the_class_is_rejected(tmp_path, edit):
    async with two_processes(tmp_path) as (_, one, other):
        shop = await one.open("s", load(tmp_path, SOURCE))
        await shop.add(60.5)
        await pause()
        with pytest.raises(Diverged, match="rewind s --keep-records --to RECORD"):
            await other.open("s", load(tmp_path, EDITS[edit]))
        with pytest.raises(Diverged):
            await other.show("s", load(tmp_path, EDITS[edit]))
        assert await shop.add(1) == 61


async def test_renamed_logger_is_accepted(tmp_path, caplog):
    async with two_processes(tmp_path) as (_, one, other):
        await (await one.open("s", load(tmp_path, SOURCE))).add(60)
        await pause()
        renamed = await other.open("s", load(tmp_path, edited('"shop"', '"store"', SOURCE)))
        assert await renamed.add(1) == 61
        assert not caplog.messages


@pytest.mark.parametrize("has_queried", [False, True])
async def test_close_seals(tmp_path, has_queried):
    async with Api(tmp_path) as api, client_of(api) as reader:
        async with client_of(api) as writer:
            seats = await writer.replicated.open("s", Seats)
            if has_queried:
                await seats.get("taken")
            await seats.book("1")
        assert await sealed(reader.replicated) == 1


@pytest.mark.parametrize("has_queries", [False, True])
async def test_writer_without_a_pause_seals(tmp_path, monkeypatch, has_queries):
    monkeypatch.setattr("raftos.client.replicated.seal_timer.PAUSE_S", 3600)
    async with two_processes(tmp_path) as (_, one, other):
        seats = await one.open("s", Seats)
        for number in range(10):
            if has_queries:
                await seats.get("taken")
            await seats.book(str(number))
            await pause()
        assert await sealed(other) == 9


async def test_reader_never_seals(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        await (await one.open("s", Seats)).book("1")
        await pause()
        await one.rewind(await one.plan_rewind("s", 0, keep_records=True))
        await (await other.open("s", Seats)).get("taken")
        await pause()
        assert await sealed(other) == 0


@pytest.mark.parametrize("is_stale", [False, True])
async def test_open_reader_with_an_edit_is_stopped(tmp_path, is_stale):
    async with two_processes(tmp_path) as (_, one, other):
        shop = await one.open("s", load(tmp_path, SOURCE))
        wrong = await other.open("s", load(tmp_path, EDITS["constant"]))
        if is_stale:
            wrong = other.stale(wrong)
        assert await wrong.get() == 0
        await shop.add(60)
        await pause()
        with pytest.raises(Diverged):
            await wrong.get()


async def test_first_seal_wins_between_two_writers(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        shop = await one.open("s", load(tmp_path, SOURCE))
        wrong = await other.open("s", load(tmp_path, EDITS["constant"]))
        await shop.add(60)
        await shop.add(1)
        with pytest.raises(OutcomeUnknown, match="another state"):
            await wrong.add(1)
        with pytest.raises(Diverged):
            await wrong.add(1)
        with pytest.raises(Diverged):
            await other.snapshot(wrong)
        await pause()
        assert await shop.get() == 62


@pytest.mark.parametrize("is_stale", [False, True])
async def test_query_that_changes_the_state_fails_only_its_process(tmp_path, is_stale):
    async with two_processes(tmp_path) as (_, one, other):
        careless = await one.open("s", Seats)
        await careless.book("1")
        await pause()
        reader = one.stale(careless) if is_stale else careless
        await reader.run(lambda state: state.taken.setdefault("2", "nobody"))
        await careless.book("3")
        await pause()
        assert await sealed(other) == 1
        with pytest.raises(Diverged, match="query"):
            await careless.book("4")
        expected = {"1": "ada", "3": "ada"}
        assert await (await other.open("s", Seats)).get("taken") == expected
        assert await careless.get("taken") == expected


@pytest.mark.parametrize("ending", ["close", "snapshot", "more calls"])
async def test_changed_state_is_never_sealed(tmp_path, caplog, ending):
    async with Api(tmp_path) as api, client_of(api) as reader:
        async with client_of(api) as writer:
            careless = await writer.replicated.open("s", Seats)
            await careless.run(lambda state: state.taken.setdefault("2", "nobody"))
            await careless.book("1")
            if ending == "snapshot":
                with pytest.raises(Diverged):
                    await writer.replicated.snapshot(careless)
            elif ending == "more calls":
                with pytest.raises(Diverged):  # noqa: PT012 - any of these calls can be the one
                    for _ in range(100):
                        await careless.book("1")
        assert ending == "snapshot" or "gets no seal" in caplog.text
        assert await (await reader.replicated.open("s", Seats)).get("taken") == {"1": "ada"}


async def test_seals_after_queries_run_each_command_once_more(tmp_path, monkeypatch):
    runs = []
    monkeypatch.setitem(MISTAKES, "counted", runs.append)
    async with two_processes(tmp_path) as (_, one, _):
        seats = await one.open("s", Seats)
        for _ in range(5):
            await seats.get("taken")
            await seats.misbehave("counted")
            await pause()
        assert await sealed(one) == 5
        assert len(runs) == 10


@pytest.mark.parametrize("change", ["trim", "rewind"])
async def test_seal_after_a_query_follows_a_cut_log(tmp_path, change):
    async with two_processes(tmp_path) as (api, one, other):
        seats = await one.open("s", Seats)
        await seats.get("taken")
        await seats.book("1")
        await pause()
        others = await other.open("s", Seats)
        await others.book("2")
        if change == "trim":
            await other.snapshot(others)
            await trim(api)
        else:
            await other.rewind(await other.plan_rewind("s", 0))
        await seats.get("taken")
        await seats.book("3")
        await pause()
        assert await sealed(one) == (await one.list())[0].last


async def test_snapshots_succeed_beside_busy_writers(tmp_path):
    async def book(seats, prefix):
        for number in itertools.count():
            await seats.book(f"{prefix}{number}")

    async with two_processes(tmp_path) as (_, one, other):
        seats = await one.open("s", Seats)
        writer = asyncio.create_task(book(await other.open("s", Seats), "a"))
        for _ in range(5):
            await seats.book("b")
            last = (await one.list())[0].last
            instance = await one.snapshot(seats)
            assert last <= instance.snapshot <= instance.seal.number
        assert not writer.done()
        writer.cancel()


async def test_members_accept_a_seal_only_where_every_replica_compares_it(tmp_path):
    async with Api(tmp_path) as api, client_of(api) as client:
        await client.replicated.open("s", Seats)
        [instance] = await client.replicated.list()
        core = client.replicated._core

        async def append(**fields):
            command = AppendRecord("s", 1, schema_of(Seats).layout, b"x", **fields)
            await core.command(command, dict)

        async def offer(number, previous=0, digest="a", epoch=instance.epoch):
            command = SealInstance("s", epoch, Seal(number, digest), previous)
            return await core.command(command, ReplicatedInstance)

        await append()
        await append()
        assert (await offer(2, epoch=instance.epoch + 1)).seal == Seal()
        late = await offer(1)
        assert late.seal == Seal()
        assert late.marked == 2
        await append(epoch=instance.epoch, seal=Seal(1, "a"))
        assert await sealed(client.replicated) == 0
        assert (await offer(2)).seal == Seal(2, "a")
        assert (await offer(3, previous=0)).seal == Seal(2, "a")
        assert (await offer(3, previous=2)).seal == Seal(3, "a")
        assert (await offer(3, previous=3, digest="b")).seal == Seal(3, "a")


async def test_former_attribute_is_warned_of_while_there_is_no_seal(tmp_path, caplog):
    strict = f"{SOURCE}    __strict_source__ = True"
    async with two_processes(tmp_path) as (_, one, other):
        await (await one.open("s", load(tmp_path, strict))).add(1)
        await pause()
        await other.open("s", load(tmp_path, strict))
        assert not caplog.messages
        await one.rewind(await one.plan_rewind("s", 0, keep_records=True))
        await other.open("s", load(tmp_path, strict))
        assert "has no seal yet" in caplog.text


async def test_former_attribute_is_rejected_if_it_guarded_an_instance_without_a_seal(tmp_path, monkeypatch):
    strict = f"{SOURCE}    __strict_source__ = True"
    storable = Replicator._storable_checksum

    async def as_released(self, schema):
        return msgspec.structs.replace(await storable(self, schema), source={"LIMIT": "0"})

    monkeypatch.setattr(Replicator, "_storable_checksum", as_released)
    async with two_processes(tmp_path) as (_, one, other):
        await (await one.open("s", load(tmp_path, strict))).add(1)
        await pause()
        await one.rewind(await one.plan_rewind("s", 0, keep_records=True))
        with pytest.raises(Conflict, match="delete the attribute"):
            await other.open("s", load(tmp_path, strict))
        await other.snapshot(await other.open("s", load(tmp_path, SOURCE)))
        await other.open("s", load(tmp_path, strict))


async def test_replayed_name_error_is_warned_of_once(tmp_path, caplog):
    async with two_processes(tmp_path) as (_, one, other):
        shop = await one.open("s", load(tmp_path, SOURCE))
        await asyncio.gather(shop.add(0), shop.add(0))
        await other.open("s", load(tmp_path, EDITS["removed import"]))
        assert caplog.text.count("add raised NameError") == 1


@dataclasses.dataclass
class Reading:
    value: float
    unit: str = "m"


class Gauge(raftos.Replicated):
    readings: list[Reading] = []
    counts: dict[str, int] = {}


def gauge_digest(**fields):
    state = Gauge()
    vars(state).update(fields)
    return schema_of(Gauge).digest(state)


def test_stored_digests_never_change():
    assert gauge_digest(readings=[Reading(1.5), Reading(float("nan"))], counts={"a": 1}) == "8a20c8188531c5a1"


def test_int_in_a_float_field_has_the_digest_of_its_snapshot():
    assert gauge_digest(readings=[Reading(1)]) == gauge_digest(readings=[Reading(1.0)])


def test_digest_covers_the_order_of_a_dict():
    assert gauge_digest(counts={"a": 1, "b": 2}) != gauge_digest(counts={"b": 2, "a": 1})


def test_field_that_cannot_be_encoded_leaves_the_others_covered():
    unfit = [object()]
    assert gauge_digest(readings=unfit, counts={"a": 1}) != gauge_digest(readings=unfit, counts={"a": 2})


def test_confirmed_digest_does_not_confirm_an_earlier_one():
    """A command can undo a query's change, while the marked record's digest still has it."""
    own = digests.Digests("s")
    own.note_query()
    marked = own.take(1, lambda: "changed by the query")
    own.note_verified(own.take(2, lambda: "right again"))
    assert not own.is_verified(marked)
    assert own.is_verified(own.take(3, lambda: "right"))


async def test_error_names_the_recovery_from_a_wrong_snapshot(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        wrong = await one.open("s", load(tmp_path, EDITS["constant"]))
        await wrong.add(60)
        await one.snapshot(wrong)
        await wrong.add(60)
        await pause()
        with pytest.raises(
            Diverged, match="--to RECORD` with a record from before that program's first call"
        ):
            await other.open("s", load(tmp_path, SOURCE))
        await other.rewind(await other.plan_rewind("s", 0, keep_records=True))
        assert await (await other.open("s", load(tmp_path, SOURCE))).get() == 120


class Account(raftos.Replicated):
    balance: float = 0.0
    log: list[dict[str, Any]] = []
    amounts: list[int | float] = []

    @raftos.command
    def spend(self, amount: float) -> None:
        self.log.append({"before": [self.balance], "spent": amount})
        self.amounts.append(self.balance)
        self.balance = max(0, self.balance - amount)

    @raftos.query
    def get(self):
        return self.amounts


async def test_int_that_a_snapshot_made_a_float_can_be_copied_to_other_fields(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        account = await one.open("s", Account)
        await account.spend(1.5)
        await one.snapshot(account)
        await account.spend(1.5)
        await pause()
        assert await sealed(other) == 2
        assert await (await other.open("s", Account)).get() == [0, 0]


def test_digest_tells_other_numbers_in_plain_data_apart():
    def digest(value):
        state = Account()
        state.log = [{"value": value}]
        return schema_of(Account).digest(state)

    numbers = [1, 1.5, 2.0, True, 1e300, 2e300, float("inf"), float("nan")]
    assert len(set(map(digest, numbers))) == len(numbers)
    assert digest({(1, 2): 3}) == digest({(1.0, 2): 3.0})
