"""Transfers of large HTTP bodies: content, connection reuse and error types."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable

import pytest
import uvloop

from raftos.api.http.connection import Connection, Request
from raftos.api.http.responses import Outlet, Response, StreamResponse, error_response
from raftos.client.http.pool import Pool
from raftos.client.http.trust import Trust
from raftos.errors import NotFound, OutcomeUnknown, Unreachable

CONTENT = random.Random(3).randbytes(3_000_000)


def run_scenario(scenario: Callable[[Pool, set[Connection]], Awaitable[None]]) -> None:
    """Run a scenario against a server that returns the last uploaded body, an error, or no response."""
    stored = memoryview(bytearray(len(CONTENT)))

    async def answer(request: Request) -> Response:
        if request.path == "/error":
            return error_response(NotFound("there is none"))
        if request.path == "/silence":
            await asyncio.sleep(60)
        if request.intake is not None:
            got = await request.intake.fill(stored)
            return Response(200, b"%d" % got)

        async def run(outlet: Outlet) -> None:
            outlet.write(stored)
            await outlet.drained()

        return StreamResponse(200, b"", run=run, size_bytes=len(stored))

    async def run() -> None:
        connections: set[Connection] = set()
        loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: Connection(answer, connections), "127.0.0.1", 0)
        pool = Pool([f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"], "", Trust())
        await asyncio.wait_for(scenario(pool, connections), 20)
        await pool.close()
        server.close()
        for connection in list(connections):
            connection.abort()

    uvloop.run(run())


def test_uploads_and_downloads_reuse_one_connection() -> None:
    """An error response in between does not close the connection."""

    async def scenario(pool: Pool, connections: set[Connection]) -> None:
        endpoint = pool.pick()
        for _ in range(3):
            async with pool.exchange(endpoint, "PUT", "/a", memoryview(CONTENT)) as reply:
                assert (await reply.answer()).body == b"%d" % len(CONTENT)
            with pytest.raises(NotFound, match="there is none"):
                async with pool.exchange(endpoint, "GET", "/error"):
                    pass
            buffer, received = memoryview(bytearray(1_000_000)), b""
            async with pool.exchange(endpoint, "GET", "/a") as reply:
                while got := await reply.fill(buffer):
                    received += buffer[:got]
            assert received == CONTENT
        assert len(connections) == 1

    run_scenario(scenario)


def test_connection_with_partly_read_reply_is_not_reused() -> None:

    async def scenario(pool: Pool, connections: set[Connection]) -> None:
        for _ in range(2):
            async with pool.exchange(pool.pick(), "GET", "/a") as reply:
                assert await reply.fill(memoryview(bytearray(10))) == 10
        async with pool.exchange(pool.pick(), "PUT", "/a", b"abc") as reply:
            assert (await reply.answer()).body == b"3"

    run_scenario(scenario)


def test_timeout_and_refused_connection_raise_different_errors() -> None:

    async def scenario(pool: Pool, connections: set[Connection]) -> None:
        with pytest.raises(OutcomeUnknown, match="did not respond"):
            async with pool.exchange(pool.pick(), "GET", "/silence", idle_timeout_s=0.1):
                pass
        nowhere = Pool(["http://127.0.0.1:1"], "", Trust())
        with pytest.raises(Unreachable):
            async with nowhere.exchange(nowhere.pick(), "GET", "/a"):
                pass

    run_scenario(scenario)
