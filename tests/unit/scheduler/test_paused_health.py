"""Health checks of a paused instance."""

import asyncio

from raftos.probes.health import HealthMonitor
from raftos.state.domains.tasks.instance import HealthCheck


async def test_paused_instance_is_not_checked_and_does_not_age():
    is_paused, changes = False, []

    async def probe():
        await asyncio.sleep(600 * is_paused)
        return ""

    monitor = HealthMonitor(HealthCheck("tcp"), probe, lambda: changes.append(1), is_paused=lambda: is_paused)
    await asyncio.sleep(10)
    began_s, is_paused = monitor.began_s, True
    await asyncio.sleep(100)
    monitor.close()
    assert monitor.healthy is True
    assert changes == [1]
    assert monitor.began_s > began_s + 80
