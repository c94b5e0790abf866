"""Streamed request and response bodies: early rejection, backpressure and connection reuse."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import uvloop

from raftos.api.http.connection import Connection, Request
from raftos.api.http.responses import Outlet, Response, StreamResponse, error_response
from raftos.errors import Denied
from raftos.security import tls
from raftos.security.certificates import Certificates
from tests.unit.api.harness import Peer

HEAD = b"PUT /%s HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n%s\r\n"
BUFFER_BYTES = 100_000
CONTENT = bytes(range(256)) * 4_000

Scenario = Callable[[Peer], Awaitable[None]]


@pytest.fixture(params=["asyncio", "uvloop", "uvloop with TLS"])
def serve(request: pytest.FixtureRequest) -> Callable[[Scenario, Any], None]:
    """Return a function that runs a scenario against a handler, on asyncio, uvloop, or uvloop with TLS."""
    has_tls = "TLS" in request.param
    own = Certificates((bytes(32),), ["127.0.0.1"]).api if has_tls else None
    trust = tls.unverified() if has_tls else None

    async def run(scenario: Scenario, answer: Callable[[Request], Awaitable[Response]]) -> None:
        connections: set[Connection] = set()
        loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: Connection(answer, connections), "127.0.0.1", 0, ssl=own)
        peer = Peer(*await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=trust))
        try:
            await asyncio.wait_for(scenario(peer), 20)
            server.close()
            await asyncio.gather(*(found.finish() for found in list(connections)))
        finally:  # Closing uvloop would hang on a connection with unsent data.
            server.close()
            for found in list(connections):
                found.abort()
            peer.writer.transport.abort()
            await asyncio.sleep(0.01)

    def serve(scenario: Scenario, answer: Callable[[Request], Awaitable[Response]]) -> None:
        loop_factory = asyncio.new_event_loop if request.param == "asyncio" else uvloop.new_event_loop
        with asyncio.Runner(loop_factory=loop_factory) as runner:
            runner.run(run(scenario, answer))

    return serve


async def echo_body(request: Request) -> Response:
    """Echo the request body, reading it through one reused buffer."""
    assert request.intake is not None
    buffer, body = memoryview(bytearray(BUFFER_BYTES)), bytearray()
    while got := await request.intake.fill(buffer):
        body += buffer[:got]
    return Response(200, bytes(body))


def test_large_body_streams_through_a_small_buffer(serve: Any) -> None:
    """The body may be whole, fragmented, chunked, or followed by a pipelined request."""

    async def scenario(peer: Peer) -> None:
        for size in (0, 1, BUFFER_BYTES, len(CONTENT)):
            peer.send(HEAD % (b"a", size, b"") + CONTENT[:size] + HEAD % (b"b", 3, b"") + b"abc")
            assert (await peer.response()).body == CONTENT[:size]
            assert (await peer.response()).body == b"abc"
        peer.send(HEAD % (b"a", 10, b""))
        for byte in b"0123456789":
            await asyncio.sleep(0.001)
            peer.send(bytes([byte]))
        assert (await peer.response()).body == b"0123456789"
        peer.send(b"PUT /a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        for at in range(0, len(CONTENT), 64_000):
            peer.send(b"%x\r\n%b\r\n" % (len(CONTENT[at : at + 64_000]), CONTENT[at : at + 64_000]))
        peer.send(b"0\r\n\r\n" + HEAD % (b"b", 3, b"") + b"abc")
        assert (await peer.response()).body == CONTENT
        assert (await peer.response()).body == b"abc"

    serve(scenario, echo_body)


def test_rejected_request_gets_an_error_instead_of_100_continue(serve: Any) -> None:

    async def answer(request: Request) -> Response:
        return error_response(Denied("no")) if request.path == "/secret" else await echo_body(request)

    async def scenario(peer: Peer) -> None:
        peer.send(HEAD % (b"a", 3, b"Expect: 100-continue\r\n"))
        assert await peer.reader.readexactly(25) == b"HTTP/1.1 100 Continue\r\n\r\n"
        peer.send(b"abc")
        assert (await peer.response()).body == b"abc"
        peer.send(HEAD % (b"secret", 10**12, b"Expect: 100-continue\r\n"))
        refused = await peer.response()
        assert refused.status == 403
        assert refused.headers["connection"] == "close"
        assert await peer.closed()

    serve(scenario, answer)


def test_client_that_keeps_sending_still_receives_the_error(serve: Any) -> None:

    async def scenario(peer: Peer) -> None:
        peer.send(HEAD % (b"a", 10**12, b"") + CONTENT * 4)
        assert (await peer.response()).status == 403

    async def answer(request: Request) -> Response:
        return error_response(Denied("no"))

    serve(scenario, answer)


@pytest.mark.slow
def test_slow_handler_applies_backpressure(serve: Any) -> None:
    go = asyncio.Event()

    async def answer(request: Request) -> Response:
        await go.wait()
        return await echo_body(request)

    async def scenario(peer: Peer) -> None:
        peer.send(HEAD % (b"a", len(CONTENT) * 64, b""))
        for _ in range(64):
            peer.send(CONTENT)
        await asyncio.sleep(0.2)
        if peer.writer.get_extra_info("ssl_object") is None:  # With TLS, unsent data is in another buffer.
            assert peer.writer.transport.get_write_buffer_size() > 32 * len(CONTENT)
        go.set()
        assert (await peer.response()).body == CONTENT * 64

    serve(scenario, answer)


def test_client_disconnect_aborts_the_handler(serve: Any) -> None:
    ended = asyncio.Event()

    async def answer(request: Request) -> Response:
        try:
            return await echo_body(request)
        except BaseException:
            ended.set()
            raise

    async def scenario(peer: Peer) -> None:
        peer.send(HEAD % (b"a", 1_000_000, b"") + CONTENT[:500_000])
        await asyncio.sleep(0.05)
        peer.writer.close()
        await ended.wait()

    serve(scenario, answer)


def test_download_of_known_length_keeps_the_connection_open(serve: Any) -> None:
    """The buffer is reusable once drained, and a failed download aborts the connection."""

    async def answer(request: Request) -> Response:
        async def run(outlet: Outlet) -> None:
            buffer = bytearray(len(CONTENT))
            for _ in range(4):
                buffer[:] = CONTENT
                outlet.write(memoryview(buffer))
                await outlet.drained()
                buffer[:] = bytes(len(CONTENT))
                if request.path == "/half":
                    raise ConnectionResetError

        return StreamResponse(200, b"", run=run, size_bytes=4 * len(CONTENT))

    async def scenario(peer: Peer) -> None:
        for _ in range(3):
            peer.send(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            await asyncio.sleep(0.02)
            assert (await peer.response()).body == CONTENT * 4
        peer.send(b"HEAD / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b"Content-Length: %d\r\n" % (4 * len(CONTENT)) in await peer.reader.readuntil(b"\r\n\r\n")
        peer.send(b"GET /half HTTP/1.1\r\nHost: x\r\n\r\n")
        with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
            await peer.response()

    serve(scenario, answer)
