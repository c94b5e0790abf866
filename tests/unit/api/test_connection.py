"""The HTTP connection, tested with raw bytes on real sockets, including input that no library would send."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from raftos.api.http import connection
from raftos.api.http.connection import (
    BODY_S,
    HEAD_S,
    IDLE_S,
    MAX_BODY_BYTES,
    MAX_HEAD_BYTES,
    Connection,
    Request,
    chunk,
)
from raftos.api.http.responses import Outlet, Response, StreamResponse
from tests.unit.api.harness import Peer
from tests.waiting import until

Scenario = Callable[[Peer], Awaitable[None]]


def serve_echo(scenario: Scenario, *, delay_s: float = 0.0) -> None:
    """Run a scenario against a server that echoes each request."""

    async def echo(request: Request) -> Response:
        await asyncio.sleep(delay_s)
        text = f"{request.method} {request.path}?{request.query} ".encode()
        return Response(200, text + request.body, "text/plain")

    serve(scenario, echo)


def serve(scenario: Scenario, answer: Callable[[Request], Awaitable[Response]]) -> None:
    """Run a scenario against a server that handles requests with `answer`."""

    async def run() -> None:
        connections: set[Connection] = set()
        loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: Connection(answer, connections), "127.0.0.1", 0)
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        await scenario(Peer(reader, writer))
        writer.close()
        server.close()
        await asyncio.gather(*(found.finish() for found in list(connections)))

    asyncio.run(run())


def test_connection_is_kept_alive_between_requests() -> None:

    async def scenario(peer: Peer) -> None:
        for number in range(3):
            peer.send(b"GET /a?n=%d HTTP/1.1\r\nHost: x\r\n\r\n" % number)
            assert (await peer.response()).body == b"GET /a?n=%d " % number

    serve_echo(scenario)


def test_pipelined_requests_are_answered_in_order() -> None:

    async def scenario(peer: Peer) -> None:
        peer.send(b"".join(b"GET /%d HTTP/1.1\r\nHost: x\r\n\r\n" % number for number in range(40)))
        assert [(await peer.response()).body for _ in range(40)] == [
            b"GET /%d? " % number for number in range(40)
        ]

    serve_echo(scenario, delay_s=0.001)


def test_body_may_be_fragmented_or_chunked() -> None:

    async def scenario(peer: Peer) -> None:
        for byte in b"POST /p HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello":
            peer.send(bytes([byte]))
            await asyncio.sleep(0)
        assert (await peer.response()).body == b"POST /p? hello"
        peer.send(
            b"POST /p HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
            b"3\r\nhel\r\n2\r\nlo\r\n0\r\n\r\n"
        )
        assert (await peer.response()).body == b"POST /p? hello"

    serve_echo(scenario)


@pytest.mark.parametrize(
    "request_head",
    [b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n", b"GET / HTTP/1.0\r\nHost: x\r\n\r\n"],
)
def test_connection_close_and_http_1_0_close_the_connection(request_head: bytes) -> None:

    async def scenario(peer: Peer) -> None:
        peer.send(request_head)
        response = await peer.response()
        assert response.status == 200
        assert response.headers["connection"] == "close"
        assert await peer.closed()

    serve_echo(scenario)


@pytest.mark.parametrize(
    ("sent", "status", "code"),
    [
        (b"nonsense\r\n\r\n", 400, "invalid"),
        (b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400, "invalid"),
        (
            b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
            400,
            "invalid",
        ),
        (b"GET /" + b"a" * MAX_HEAD_BYTES, 413, "too_large"),
        (b"GET / HTTP/1.1\r\nA: " + b"a" * MAX_HEAD_BYTES, 413, "too_large"),
        (b"GET / HTTP/1.1\r\n" + b"A: aaaaaaaa\r\n" * 4000, 413, "too_large"),
        (
            b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % (MAX_BODY_BYTES + 1),
            413,
            "too_large",
        ),
    ],
)
def test_malformed_or_oversized_request_gets_a_json_error(sent: bytes, status: int, code: str) -> None:

    async def scenario(peer: Peer) -> None:
        peer.send(sent)
        response = await peer.response()
        assert response.status == status
        assert response.headers["connection"] == "close"
        assert response.code == code
        peer.writer.close()

    serve_echo(scenario)


def test_oversized_chunked_body_gets_413_during_the_upload() -> None:

    async def scenario(peer: Peer) -> None:
        peer.send(b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        piece = b"10000\r\n" + b"x" * 0x10000 + b"\r\n"
        for _ in range(MAX_BODY_BYTES // 0x10000 + 8):
            peer.send(piece)
            await peer.writer.drain()
        assert (await peer.response()).status == 413

    serve_echo(scenario)


def test_expect_header_gets_100_continue() -> None:

    async def scenario(peer: Peer) -> None:
        peer.send(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\n")
        assert (await peer.response()).status == 100
        peer.send(b"ok")
        assert (await peer.response()).body == b"POST /? ok"

    serve_echo(scenario)


def test_head_response_has_no_body() -> None:

    async def scenario(peer: Peer) -> None:
        peer.send(b"HEAD / HTTP/1.1\r\nHost: x\r\n\r\nGET /next HTTP/1.1\r\nHost: x\r\n\r\n")
        head = await peer.reader.readuntil(b"\r\n\r\n")
        assert b"Content-Length: 8\r\n" in head
        assert (await peer.response()).body == b"GET /next? "

    serve_echo(scenario)


def test_upgrade_request_is_served_and_the_connection_closed() -> None:

    async def scenario(peer: Peer) -> None:
        peer.send(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n")
        assert (await peer.response()).status == 200
        assert await peer.closed()

    serve_echo(scenario)


def test_finish_completes_the_current_request() -> None:

    async def scenario(peer: Peer) -> None:
        peer.send(b"GET /slow HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(0.02)

    async def slow(request: Request) -> Response:
        await asyncio.sleep(0.1)
        return Response(200, b"done", "text/plain")

    async def run() -> None:
        connections: set[Connection] = set()
        loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: Connection(slow, connections), "127.0.0.1", 0)
        peer = Peer(*await asyncio.open_connection(*server.sockets[0].getsockname()))
        await scenario(peer)
        [connection] = connections
        finishing = asyncio.ensure_future(connection.finish())
        response = await peer.response()
        assert response.headers["connection"] == "close"
        assert response.body == b"done"
        await finishing
        assert await peer.closed()
        server.close()
        peer.writer.close()

    asyncio.run(run())


def test_finish_completes_a_fast_path_request() -> None:
    """The connection looks idle to the parser while the request is in flight."""

    class Slow:
        def take(self, connection: Connection, _head: bytes, body: bytes) -> bool:
            asyncio.get_running_loop().call_later(0.1, connection.reply, Response(200, body, "text/plain"))
            return True

    async def never(_request: Request) -> Response:
        raise AssertionError("it took the shortcut")

    async def run() -> None:
        connections: set[Connection] = set()
        loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: Connection(never, connections, Slow()), "127.0.0.1", 0)
        peer = Peer(*await asyncio.open_connection(*server.sockets[0].getsockname()))
        await asyncio.sleep(0.02)
        peer.send(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 4\r\n\r\ndone")
        await asyncio.sleep(0.02)
        [connection] = connections
        finishing = asyncio.ensure_future(connection.finish())
        response = await peer.response()
        assert response.headers["connection"] == "close"
        assert response.body == b"done"
        await finishing
        assert await peer.closed()
        server.close()
        peer.writer.close()

    asyncio.run(run())


def stream(scenario: Scenario, run: Callable[[Outlet], Awaitable[None]]) -> None:
    """Run a scenario against a server that streams every response with `run`."""

    async def answer(_request: Request) -> Response:
        return StreamResponse(200, b"", "text/plain", run=run)

    serve(scenario, answer)


def test_stream_of_unknown_length_is_chunked_and_closes() -> None:
    """Pipelined requests after it are ignored."""

    async def run(outlet: Outlet) -> None:
        for piece in (b"one ", b"two"):
            outlet.write(chunk(piece))
            await asyncio.sleep(0)

    async def scenario(peer: Peer) -> None:
        peer.send(b"GET / HTTP/1.1\r\nHost: x\r\n\r\nGET /next HTTP/1.1\r\nHost: x\r\n\r\n")
        head = await peer.reader.readuntil(b"\r\n\r\n")
        assert b"Transfer-Encoding: chunked\r\n" in head
        assert b"Connection: close\r\n" in head
        assert await peer.reader.read() == b"4\r\none \r\n3\r\ntwo\r\n0\r\n\r\n"

    stream(scenario, run)


def test_stream_is_cancelled_when_the_client_disconnects() -> None:
    left = asyncio.Event()

    async def run(_outlet: Outlet) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            left.set()

    async def scenario(peer: Peer) -> None:
        peer.send(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await peer.reader.readuntil(b"\r\n\r\n")
        peer.writer.close()
        await asyncio.wait_for(left.wait(), 5)

    stream(scenario, run)


def test_stalled_stream_reader_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "STALLED_S", 0.05)
    dropped = asyncio.Event()

    async def run(outlet: Outlet) -> None:
        try:
            while True:
                outlet.write(chunk(bytes(100_000)))
                await outlet.drained()
        except ConnectionResetError:
            dropped.set()
            raise

    async def scenario(peer: Peer) -> None:
        peer.send(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.wait_for(dropped.wait(), 5)

    stream(scenario, run)


@pytest.mark.parametrize("trouble", [ValueError("a bug"), asyncio.CancelledError()])
def test_failed_stream_has_no_final_chunk(trouble: BaseException) -> None:

    async def run(outlet: Outlet) -> None:
        outlet.write(chunk(b"one"))
        await outlet.drained()
        raise trouble

    async def scenario(peer: Peer) -> None:
        peer.send(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await peer.reader.readuntil(b"\r\n\r\n")
        with suppress(ConnectionResetError):
            assert not (await asyncio.wait_for(peer.reader.read(), 5)).endswith(b"0\r\n\r\n")

    stream(scenario, run)


def test_cancelled_handler_closes_the_connection() -> None:

    async def given_up(_request: Request) -> Response:
        raise asyncio.CancelledError

    async def scenario(peer: Peer) -> None:
        peer.send(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        with suppress(ConnectionResetError):
            assert await peer.closed()

    serve(scenario, given_up)


def test_slow_and_idle_clients_time_out() -> None:
    """Trickling bytes does not extend a timeout, and a request being served has none."""

    async def scenario() -> None:
        async def slow(_request: Request) -> Response:
            await asyncio.sleep(0.2)
            return Response(200, b"{}")

        connections: set[Connection] = set()
        server = await asyncio.get_running_loop().create_server(
            lambda: Connection(slow, connections), "127.0.0.1", 0
        )
        begins = {
            b"GET / HTTP/1.1\r\nHost: a\r\nX: ": (HEAD_S, b"408"),
            b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 999\r\n\r\n1": (BODY_S, b"408"),
            b"": (IDLE_S, b""),
        }
        for begin, (limit_s, answer) in begins.items():
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            writer.write(begin)
            await asyncio.sleep(0.05)
            [connection] = connections
            for now_s in range(int(limit_s) + 1):
                connection.check_timeouts(1_000 + now_s)
                if begin:
                    writer.write(b"x")
                await asyncio.sleep(0.001)
            assert connections == {connection}
            connection.check_timeouts(1_000 + limit_s + 1)
            assert answer in await reader.read(12)
            writer.close()
            connection.abort()
            await asyncio.sleep(0.01)
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        await asyncio.sleep(0.05)
        for now_s in (1_000, 2_000):
            next(iter(connections)).check_timeouts(now_s)
        assert (await reader.read(12)).endswith(b"200")
        writer.close()
        server.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("header", [b"", b"Connection: close\r\n"])
@pytest.mark.parametrize("size_bytes", [60_000, 1_000_000])
async def test_unread_response_times_out_but_a_slow_reader_does_not(header, size_bytes):
    async def answer(_request):
        return Response(200, bytes(size_bytes))

    connections = set()
    ours, theirs = socket.socketpair()
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    with theirs:
        transport, served = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: Connection(answer, connections), ours
        )
        theirs.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n%b\r\n" % header)
        await until(transport.get_write_buffer_size)
        served.check_timeouts(0)
        unsent_bytes = transport.get_write_buffer_size()
        theirs.recv(16_384)
        await until(lambda: transport.get_write_buffer_size() < unsent_bytes)
        served.check_timeouts(1_000)
        assert transport.get_write_buffer_size()
        served.check_timeouts(2_000)
        assert not transport.get_write_buffer_size()
        await until(lambda: not connections)
