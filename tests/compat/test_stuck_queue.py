"""A 0.5.0 cluster whose leaders stall on a queue of different tasks recovers when it is upgraded."""

import asyncio
import time
from contextlib import suppress

import pytest

from raftos import AsyncClient, Client
from raftos.errors import LimitReached, Unavailable
from raftos.levels import LEVEL
from raftos.state.domains.access import PolicyLimits
from tests.compat.releases import CURRENT, build
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
QUEUED = 4_000


async def queue_behind(gate):
    async with AsyncClient(timeout_s=60) as client:
        for first in range(0, QUEUED, 200):
            sizes = range(10**8 + first, 10**8 + first + 200)
            await asyncio.gather(
                *(client.tasks.submit(["sleep", "600"], memory=each, after=[gate]) for each in sizes)
            )


def status_has(client, condition):
    with suppress(Unavailable):
        return condition(client.status())
    return False


def test_stuck_cluster_recovers_when_all_members_are_upgraded(tmp_path, monkeypatch):
    old, home = build("719f4e1", tmp_path / "release"), tmp_path / "home"
    monkeypatch.setenv("RAFTOS_HOME", str(home))
    try:
        old.cli("dev", "start", "--detach", home=home)
        with Client() as client, Client(token=client.access.create_token("user").token) as user:
            client.access.set_limits("unrestricted", PolicyLimits(queued=5))
            user.tasks.submit(["true"], count=4, needs={"tape": 1})
            gate = client.tasks.submit(["sh", "-c", f"until [ -e {tmp_path}/go ]; do sleep 0.2; done"])
            asyncio.run(queue_behind(gate.id))
            term = client.status().term
            (tmp_path / "go").touch()
            wait_until(
                "three leaders have stalled", lambda: status_has(client, lambda s: s.term > term + 2), 180
            )

            for number in "123":  # With their supervisors, which would take no new task.
                CURRENT.cli("dev", "crash", number, home=home)
            CURRENT.cli("dev", "start", "--detach", "--timeout", "120", home=home, timeout_s=150)
            wait_until("the new level", lambda: status_has(client, lambda s: s.level == LEVEL), 120)
            wait_until("no task is queued on a node", lambda: not list(client.tasks.list(state="assigned")))
            time.sleep(10)  # Attempts whose leases ended during the stalls are replaced.

            term, running = client.status().term, list(client.tasks.list(state="running"))
            for number in range(100):
                client.kv.put("key", b"%d" % number)
                time.sleep(0.1)
            assert list(client.tasks.list(state="running")) == running != []
            urgent = client.tasks.submit(["true"], priority=99)
            client.tasks.cancel(running[0].id)
            assert client.tasks.wait(urgent.id, timeout_s=60).state == "succeeded"
            assert client.status().term == term
            assert len(list(client.tasks.list())) == QUEUED + 6
            with pytest.raises(LimitReached, match="5 queued tasks, and this would make 6"):
                user.tasks.submit(["true"], count=2)
    finally:
        CURRENT.cli("dev", "stop", home=home, check=False)
