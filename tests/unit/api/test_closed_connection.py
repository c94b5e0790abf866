"""A connection that is aborted while it is accepted or served."""

import asyncio
import socket
from contextlib import suppress

import pytest
import uvloop

from raftos.api.http.connection import Connection
from raftos.api.http.responses import StreamResponse, json_response
from raftos.security.acceptor import Acceptor, bind
from tests.unit.api.harness import TOKEN, Api
from tests.unit.api.restricted import Etcd
from tests.unit.gateways.etcd_harness import call_ok, text


@pytest.mark.parametrize("is_stream", [False, True])
def test_response_to_an_aborted_connection_is_dropped_without_an_error(is_stream):
    async def scenario():
        async def abort(_outlet=None):
            connection.abort()
            with suppress(asyncio.CancelledError):  # As when a result and a cancellation coincide.
                await asyncio.sleep(1)

        async def answer(_request):
            if is_stream:
                return StreamResponse(200, b"", run=abort)
            await abort()
            return json_response({})

        connection = Connection(answer, set())
        ours, theirs = socket.socketpair()
        with theirs:
            await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, ours)
            theirs.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            await asyncio.wait([connection._task])
        return connection._task.exception()

    assert uvloop.run(scenario()) is None


def test_etcd_watcher_gets_each_event_once_while_another_disconnects(tmp_path):
    async def scenario():
        leaving = []

        def disconnect(_index):
            while leaving:
                leaving.pop().abort()

        watch = {"create_request": {"key": text(b"a")}}
        async with Api(tmp_path) as api:
            # Listening before the gateway closes the connection just before the event is delivered.
            api.consensus.on_applied(disconnect)
            async with Etcd(api) as etcd, etcd.stream(TOKEN, "watch", watch) as staying:
                await staying.reader.readuntil(b"created")
                known = set(etcd._server._connections)
                async with etcd.stream(TOKEN, "watch", watch) as other:
                    await other.reader.readuntil(b"created")
                    leaving.extend(set(etcd._server._connections) - known)
                    received = b""
                    for value in map(text, (b"first", b"second")):
                        await call_ok(etcd.gateway, "/v3/kv/put", {"key": text(b"a"), "value": value})
                        received += await staying.reader.readuntil(value.encode())
                    return received

    assert uvloop.run(scenario()).count(text(b"first").encode()) == 1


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
