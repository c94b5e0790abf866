"""UUIDs, decimals, dates and times return unchanged, or are rejected."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

import raftos
from raftos.client.replicated import values
from raftos.client.replicated.schema import schema_of
from raftos.errors import InvalidInput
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
