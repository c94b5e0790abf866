"""A cut connection, on real sockets and the daemons' event loop."""

import asyncio
import os
import socket
from contextlib import asynccontextmanager

import pytest
import uvloop

from raftos.dev.daemon.gate import Gate


@asynccontextmanager
async def cut_connection():
    """Yield a cut gate, the streams behind it, and those of the other end."""
    loop = asyncio.get_running_loop()
    near, far = socket.socketpair()
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    transport, gate = await loop.create_connection(lambda: Gate(protocol, lambda _: None), sock=near)
    far_reader, far_writer = await asyncio.open_connection(sock=far)
    writer = asyncio.StreamWriter(gate, protocol, reader, loop)
    gate.cut()
    yield gate, (reader, writer), (far_reader, far_writer)
    transport.abort()
    far_writer.close()


async def assert_blocks(call):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(call, 0.05)


@pytest.mark.parametrize("sender", [0, 1])
def test_data_waits_with_backpressure_and_arrives_whole(sender):
    async def check():
        async with cut_connection() as (gate, *ends):
            writer = ends[sender][1]
            reader = ends[1 - sender][0]
            data = os.urandom(4_000_000)
            writer.writelines([data[:5], data[5:]])
            await assert_blocks(reader.read(1))
            await assert_blocks(writer.drain())
            gate.restore()
            assert await reader.readexactly(len(data)) == data
            await writer.drain()

    uvloop.run(check())


@pytest.mark.parametrize("closer", [0, 1])
def test_close_is_noticed_only_after_the_partition(closer):
    async def check():
        async with cut_connection() as (gate, *ends):
            writer = ends[closer][1]
            reader = ends[1 - closer][0]
            writer.close()
            await writer.wait_closed()
            await assert_blocks(reader.read())
            gate.restore()
            assert await reader.read() == b""

    uvloop.run(check())
