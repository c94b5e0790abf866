"""The daemon's side of its connection to the supervisor."""

import asyncio
import socket

import uvloop

from raftos.agent.supervisor_client import SupervisorClient


def test_request_returns_if_the_connection_has_just_been_lost(tmp_path):
    async def scenario():
        client = SupervisorClient(tmp_path, print)
        ours, theirs = socket.socketpair()
        with theirs:
            reader, writer = await asyncio.open_unix_connection(sock=ours)
            reading = asyncio.create_task(client._read_events(reader, writer))
            client._on_caught_up(writer)
            writer.transport.abort()
            await asyncio.sleep(0)  # The transport closes one iteration before its reader wakes.
            pids = await client.pids()
            await reading
        return pids

    assert uvloop.run(scenario()) == {}
