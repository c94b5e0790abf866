"""Leases and keys expire in the order of their deadlines, and as fast as clients create them."""

import asyncio
from contextlib import closing

import pytest

from raftos.control import expiry
from raftos.control.loop import ControlLoop
from raftos.control.view import View
from raftos.state.domains import etcd, kv
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder

LOCK = 1
LOCK_TTL_S = 10
STEP_S = 0.25


@pytest.fixture
def feeder(tmp_path):
    with closing(Feeder(tmp_path / "state")) as made:
        enabled(made.machine)
        yield made


def control_loop(feeder):
    async def view(_leading_ms):
        return View(leading_ms=3_600_000, down_after_ms=5_000, due=tuple(feeder.due()))

    async def submit(commands):
        feeder.do(*commands)

    return ControlLoop(view=view, submit=submit, planners=[expiry.plan])


@pytest.mark.slow
@pytest.mark.parametrize("per_second", [1_000, 3_000])
async def test_lock_ends_on_time_beside_many_short_leases(feeder, per_second):
    feeder.ok(etcd.Grant(LOCK, LOCK_TTL_S))
    loop = control_loop(feeder)
    loop.start()
    loop.on_role(leading=True)
    per_step = int(per_second * STEP_S)
    for step in range(1, int((LOCK_TTL_S + 2) / STEP_S) + 1):
        feeder.do(*(etcd.Grant(step * per_step + each, 3) for each in range(per_step)))
        feeder.now_ms += int(STEP_S * 1000)
        await asyncio.sleep(STEP_S)
    await loop.stop()
    left = feeder.ask(etcd.ListLeases()).ids
    assert LOCK not in left
    assert len(left) <= per_second * 4


def test_leases_expire_in_the_order_of_their_deadlines(feeder):
    feeder.ok(etcd.Grant(1, 10))
    feeder.now_ms += 9_000
    feeder.ok(etcd.Grant(2, 3))
    feeder.now_ms += 5_000
    assert [each.leases[0].id for each in feeder.due()] == [1, 2]


async def test_backlog_of_keys_expires_without_pauses(feeder, monkeypatch):
    monkeypatch.setattr(kv.queries, "MAX_EXPIRING_PER_ROUND", 10)
    monkeypatch.setattr(expiry, "MAX_EXPIRING_PER_ROUND", 10)
    feeder.do(*(kv.Put(f"k{number}", b"", ttl_ms=100) for number in range(100)))
    feeder.now_ms += 100
    loop = control_loop(feeder)
    loop.start()
    loop.on_role(leading=True)
    await asyncio.sleep(1.2)
    await loop.stop()
    assert feeder.due() == []
