"""The pause after a costly snapshot."""

import asyncio

import pytest

from raftos.state.space import DiskSpace
from tests.unit.consensus.snapshot_harness import KIB, Running
from tests.waiting import until


@pytest.mark.parametrize(
    ("took_s", "live_kib", "spare_kib", "is_put_off"),
    [(60, 999, 999, True), (0.1, 999, 999, False), (60, 5, 999, False), (60, 999, 80, False)],
)
async def test_costly_snapshot_is_put_off_while_the_log_has_room(
    tmp_path, took_s, live_kib, spare_kib, is_put_off
):
    async with Running(tmp_path) as member:
        manager = member.driver.snapshot_manager
        manager._took_s = took_s
        member.parts.machine.space.latest = DiskSpace(0, spare_kib * KIB, 0, live_kib * KIB, 0)
        await member.write(2, 50 * KIB)
        if is_put_off:
            await asyncio.sleep(2)
            assert member.snapshots.newest is None
            manager._created_at -= 20 * took_s
        await until(lambda: member.snapshots.newest)
