"""UUIDs, decimals, dates and times return unchanged, or are rejected."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import ROUND_HALF_UP, Decimal, localcontext
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

import raftos
from raftos.client.replicated import values
from raftos.client.replicated.schema import schema_of
from raftos.errors import Conflict, InvalidInput
from tests.unit.replicated.classes import Seats, two_processes

NOON = datetime(2026, 1, 5, 12, 0, 0, 123457, UTC)
LOCAL_TIMES = [
    NOON.astimezone(timezone(timedelta(hours=2))),
    NOON.astimezone(ZoneInfo("Europe/London")),
    NOON.replace(tzinfo=None, fold=1),
]


@dataclass
class Order:
    price: Decimal
    due: date
    placed: datetime


class Shop(raftos.Replicated):
    orders: dict[UUID, Order] = {}

    @raftos.command
    def place(self, key: UUID, order: Order) -> None:
        self.orders[key] = order

    @raftos.query
    def everything(self):
        return self.orders


async def test_values_return_unchanged_from_records_and_snapshots(tmp_path):
    orders = {
        UUID(int=1): Order(Decimal("1.10"), date.min, NOON),
        UUID(int=2): Order(Decimal("-0E+3"), date.max, NOON.replace(tzinfo=None)),
        UUID(int=3): Order(Decimal("0." + "1" * 50), NOON.date(), NOON.replace(year=9999)),
        UUID(int=4): Order(Decimal("NaN"), NOON.date(), NOON.replace(year=1)),
    }
    async with two_processes(tmp_path) as (_, one, other):
        shop = await one.open("s", Shop)
        for key, order in orders.items():
            await shop.place(key, order)
        assert repr(await shop.everything()) == repr(orders)
        await one.snapshot(shop)
        assert repr(await (await other.open("s", Shop)).everything()) == repr(orders)


@pytest.mark.parametrize("placed", [*LOCAL_TIMES, "2026-01-05T12:00:00+02:00"])
def test_argument_with_a_local_time_is_rejected(placed):
    with pytest.raises(InvalidInput, match="order holds a local time"):
        schema_of(Shop).commands["place"].encode((UUID(int=1), Order(Decimal(1), date.min, placed)), {})


@pytest.mark.parametrize("placed", LOCAL_TIMES)
def test_state_with_a_local_time_does_not_fit(placed):
    shop = Shop()
    shop.place(UUID(int=1), Order(Decimal(1), date.min, placed))
    with pytest.raises(TypeError, match="orders holds a local time"):
        schema_of(Shop).encode_checked(shop)


def test_any_accepts_every_zone():
    write = schema_of(Seats).commands["write"]
    assert write.encode((LOCAL_TIMES[0],), {}) == write.encode((NOON,), {})


def test_stored_shapes_never_change():
    assert values.describe(tuple[UUID, Decimal, date, datetime]) == "(tuple uuid decimal date <datetime>)"


@pytest.mark.parametrize(
    ("kind", "value", "step"),
    [(Decimal, Decimal(1), Decimal(1)), (date, date.min, timedelta(1)), (datetime, NOON, timedelta(1))],
)
def test_value_that_decoding_changes_does_not_fit(kind, value, step):
    @dataclass
    class Drifting:
        amount: kind

        def __post_init__(self):
            self.amount += step

    class Holder(raftos.Replicated):
        item: Drifting | None = None

    holder = Holder()
    holder.item = Drifting(value)
    with pytest.raises(TypeError, match="decoding would change"):
        schema_of(Holder).encode_checked(holder)


class Till(raftos.Replicated):
    total: Decimal = Decimal(0)

    @raftos.command
    def add(self, amount: Decimal) -> Decimal:
        self.total += amount.quantize(Decimal("0.01"))
        return self.total


async def test_callers_decimal_context_changes_no_replay(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        with localcontext(rounding=ROUND_HALF_UP):
            till = await one.open("t", Till)
            assert await till.add(Decimal("2.665")) == Decimal("2.66")
            shown = await other.show("t", Till)
        assert Decimal(shown.state["total"]) == Decimal("2.66")


class DatedShop(Shop, version=2, previous=Shop):
    opened: datetime | None = None

    @raftos.migration
    def set_opening(self, _old):
        self.opened = LOCAL_TIMES[0]


async def test_migration_that_stores_a_local_time_is_rejected(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        await one.open("s", Shop)
        with pytest.raises(Conflict, match="local time"):
            await other.upgrade(await other.open("s", DatedShop))
