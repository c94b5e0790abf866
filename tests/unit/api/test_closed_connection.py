"""A connection that is aborted while it is accepted or served."""

import asyncio
import socket
from contextlib import suppress

import uvloop

from raftos.api.http.connection import Connection
from raftos.api.http.responses import json_response
from raftos.security.acceptor import Acceptor, bind


def test_response_to_an_aborted_connection_is_dropped_without_an_error():
    async def scenario():
        async def answer(_request):
            connection.abort()
            with suppress(asyncio.CancelledError):  # As when a result and a cancellation coincide.
                await asyncio.sleep(1)
            return json_response({})

        connection = Connection(answer, set())
        ours, theirs = socket.socketpair()
        with theirs:
            await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, ours)
            theirs.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            await asyncio.wait([connection._task])
        return connection._task.exception()

    assert uvloop.run(scenario()) is None


def test_closing_the_acceptor_leaves_no_protocol_with_a_dead_transport():
    async def scenario():
        closing, transports = asyncio.Future(), []

        class Protocol(asyncio.Protocol):
            def connection_made(self, transport):
                transports.append(transport)
                closing.set_result(asyncio.create_task(acceptor.close()))

        listener = bind("127.0.0.1", 0)
        acceptor = Acceptor(listener, Protocol, lambda *_: None, context=None, timeout_s=30)
        acceptor.start()
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        await (await closing)
        transports[0].write(b"served")
        transports[0].close()
        received = await reader.read()
        writer.close()
        return received

    assert uvloop.run(scenario()) == b"served"
