"""A repair, a migration and a start may take many times their timeouts, as long as they advance."""

import asyncio
import operator
import time
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from raftos.client import members
from raftos.common.progress import STALL_S, Phase, StallTimer, WorkMeter
from raftos.errors import Busy, Unavailable
from raftos.member.handlers.repair_permits import PERMIT_S, RepairPermits, _Permit
from raftos.node.repair import steps
from raftos.node.slow_start import _StartingSite

either = pytest.mark.parametrize("advances", [True, False])


@pytest.fixture(autouse=True)
def _instant_sleeps(monkeypatch):
    clock = SimpleNamespace(now_s=time.monotonic())

    async def sleep(seconds):
        clock.now_s += seconds

    monkeypatch.setattr(time, "monotonic", lambda: clock.now_s)
    monkeypatch.setattr(asyncio, "sleep", sleep)


@either
async def test_repair_holds_its_permit_while_it_replays(advances):
    permits = RepairPermits(
        SimpleNamespace(add_peer_handler=lambda *_: None, roster=SimpleNamespace(name_of=str))
    )
    permits._permit = _Permit("n1", SimpleNamespace(id="n1", rejoins=False), StallTimer(PERMIT_S))
    for step in range(10):
        await asyncio.sleep(PERMIT_S / 2)
        report = SimpleNamespace(applied_index=step * advances, commit_index=10**9)
        holder = permits._in_repair({"n3"}, "n2", {"n1": report})
    assert holder == ("n1" if advances else None)


async def test_repair_waits_for_a_long_one_before_it():
    end_s = time.monotonic() + 3 * PERMIT_S

    async def request():
        await asyncio.sleep(10)
        if time.monotonic() < end_s:
            raise Busy("n1 is being repaired first")
        return "permit"

    assert await steps._retry(request) == "permit"


@either
async def test_client_waits_while_a_migration_advances(advances):
    end_s = time.monotonic() + 3 * members.UNREPORTED_S

    async def ask(*_):
        await asyncio.sleep(60)
        left_s = max(0, end_s - time.monotonic())
        return SimpleNamespace(
            migrating=left_s, migration_position=1 + left_s * advances, enabled=9, newest=9
        )

    with nullcontext() if advances else pytest.raises(Unavailable):
        await members.AsyncMembers(
            SimpleNamespace(ask=ask, open_pool=list, repeatable=operator.call)
        ).enable_level()
    assert (time.monotonic() >= end_s) == advances


@either
async def test_starting_member_is_live_while_it_advances(advances):
    site = _StartingSite(work := WorkMeter())
    for _ in range(10):
        await asyncio.sleep(STALL_S / 2)
        if advances:
            work.report(Phase("reading"))
        response = await site.answer(SimpleNamespace(path="/livez"))
    assert response.status == (200 if advances else 503)
