"""A real supervisor passes from one daemon to the next."""

import asyncio
import json
from contextlib import closing

import pytest

from raftos.agent import supervisor_client
from raftos.agent.supervisor_client import connect
from raftos.levels import LEVEL
from tests.unit.agent.supervisor_harness import supervised

pytestmark = pytest.mark.timeout(60)


async def test_older_supervisor_is_replaced_only_once_after_a_rollback(tmp_path, monkeypatch):
    async with supervised(tmp_path) as before:
        await before.client.ready()
        old = await before.supervisor_pid()
        before.client._needed.clear()  # So that it starts no successor.
        monkeypatch.setattr(supervisor_client, "LEVEL", LEVEL + 1)
        async with supervised(tmp_path) as after:
            assert (await after.end(after.start("true"))).exit_code == 0
            assert await after.supervisor_pid() != old


@pytest.mark.parametrize("message", [{"do": "cover", "runs": {}}, {"do": "forget", "run": "1.1"}])
async def test_renewer_continues_until_the_new_daemon_has_reached_the_cluster(tmp_path, message):
    async def send(connection, *messages):
        """Return what the supervisor has sent this connection about the daemon, up to these messages."""
        reader, writer = connection
        writer.write("".join(f"{json.dumps(each)}\n" for each in (*messages, {"do": "count"})).encode())
        events = []
        while (event := json.loads(await reader.readline()))["is"] != "counted":
            events.append(event)
        return [each["away"] for each in events if each["is"] == "away"]

    async with supervised(tmp_path) as harness:
        await harness.end(harness.start("true"))
        renewer, daemon = [await asyncio.open_unix_connection(sock=connect(tmp_path)) for _ in range(2)]
        with closing(renewer[1]), closing(daemon[1]):
            assert await send(renewer, {"do": "stand_in"}) == [True]
            await send(daemon, {"do": "lead", "argv": ["true"], "say": ""})
            assert await send(renewer) == []
            await send(daemon, message)
            assert await send(renewer) == [False]
