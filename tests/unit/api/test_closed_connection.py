"""A connection that is aborted while its request is being served."""

import asyncio
import socket
from contextlib import suppress

import uvloop

from raftos.api.http.connection import Connection
from raftos.api.http.responses import json_answer


def test_response_to_an_aborted_connection_is_dropped_without_an_error():
    async def scenario():
        async def answer(_request):
            connection.abort()
            with suppress(asyncio.CancelledError):  # As when a result and a cancellation coincide.
                await asyncio.sleep(1)
            return json_answer({})

        connection = Connection(answer, set())
        ours, theirs = socket.socketpair()
        with theirs:
            await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, ours)
            theirs.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            await asyncio.wait([connection._task])
        return connection._task.exception()

    assert uvloop.run(scenario()) is None
