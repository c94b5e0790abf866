"""One HTTP connection to a member, with valid, partial and invalid responses."""

from __future__ import annotations

import asyncio
import gc
import socket
import threading
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import pytest

from raftos.client.http import connection
from raftos.client.http.connection import Address, Broken, Connections, Dialer, Silent
from raftos.errors import Unreachable

pytestmark = pytest.mark.timeout(20)

OK = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nRaftos-Time: 123\r\nContent-Length: 2\r\n\r\n{}"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n"
REQUEST = b"GET / HTTP/1.1\r\n\r\n"


class Script:
    """A server that sends the next scripted response to each request, in pieces, and may then close."""

    def __init__(self, answers: Sequence[bytes], *, piece_bytes: int = 10_000, closes: bool = False) -> None:
        self.answers = list(answers)
        self.piece_bytes = piece_bytes
        self.closes = closes
        self.accepted = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        while await reader.read(10_000) and self.answers:
            answer = self.answers.pop(0)
            for start in range(0, len(answer), self.piece_bytes):
                writer.write(answer[start : start + self.piece_bytes])
                await asyncio.sleep(0)
            if self.closes:
                break
        writer.close()


@asynccontextmanager
async def serving(script: Script) -> AsyncIterator[tuple[Connections, Address]]:
    server = await asyncio.start_server(script.serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    connections = Connections(Dialer())
    async with server:
        yield connections, Address(f"http://127.0.0.1:{port}", f"127.0.0.1:{port}", "127.0.0.1", port)
        await connections.close()


@pytest.mark.parametrize("piece_bytes", [1, 7, 10_000])
async def test_fragmented_responses_are_reassembled(piece_bytes: int) -> None:
    script = Script([OK, CHUNKED, OK], piece_bytes=piece_bytes)
    async with serving(script) as (connections, address):
        for body in (b"{}", b"abcde", b"{}"):
            answer = await connections.exchange(address, REQUEST, 1)
            assert answer.status == 200
            assert answer.body == body
        assert answer.content_type == "application/json"
        assert answer.time_ms == 123
        assert script.accepted == 1


@pytest.mark.parametrize("answer", [b"SSH-2.0-OpenSSH\r\n", OK[:-1], OK[:20], b""])
async def test_truncated_or_invalid_response_raises_broken(answer: bytes) -> None:
    script = Script([answer], closes=True)
    async with serving(script) as (connections, address):
        with pytest.raises(Broken):
            await connections.exchange(address, REQUEST, 1)


async def test_a_connection_the_member_closed_is_not_used_again() -> None:
    """The member may close it with or without `Connection: close`."""
    closing = OK.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n")
    for answers, closes in (([OK, OK], True), ([closing, OK], False)):
        script = Script(answers, closes=closes)
        async with serving(script) as (connections, address):
            for _ in range(2):
                assert (await connections.exchange(address, REQUEST, 1)).status == 200
                await asyncio.sleep(0.05)
            assert script.accepted == 2


async def test_late_response_is_not_delivered_to_the_next_request() -> None:
    late = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(10_000)
        if not late.is_set():
            await late.wait()
            writer.write(OK)
        else:
            writer.write(CHUNKED)
        await reader.read()
        writer.close()

    script = Script([])
    script.serve = serve  # type: ignore[method-assign]
    async with serving(script) as (connections, address):
        with pytest.raises(Silent):
            await connections.exchange(address, REQUEST, 0.05)
        late.set()
        assert (await connections.exchange(address, REQUEST, 1)).body == b"abcde"


async def test_closed_port_is_unreachable() -> None:
    connections = Connections(Dialer())
    with pytest.raises(Unreachable, match=r"127\.0\.0\.1:9"):
        await connections.exchange(Address("http://127.0.0.1:9", "127.0.0.1:9", "127.0.0.1", 9), REQUEST, 1)


async def test_attempts_share_one_pending_dns_lookup(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The attempts time out, and the lookup's late failure is not logged."""
    lookups: list[int] = []
    answer = threading.Event()

    def silent(*_question: object, **_how: object) -> None:
        lookups.append(1)
        answer.wait(10)
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", silent)
    address, connections = Address("http://db9:4001", "db9:4001", "db9", 4001), Connections(Dialer())
    for _ in range(3):
        with pytest.raises(Unreachable, match="accepted no connection within"):
            await connections.exchange(address, REQUEST, 0.05)
    assert lookups == [1]
    answer.set()
    with pytest.raises(Unreachable, match="Temporary failure"):
        await connections.exchange(address, REQUEST, 5)
    await connections.close()
    gc.collect()
    assert caplog.records == []


async def test_hung_handshake_does_not_block_reconnecting(monkeypatch: pytest.MonkeyPatch) -> None:
    """A handshake started during the outage may hang for 30 s, so the next attempt starts another."""
    monkeypatch.setattr(connection, "CONNECT_TIMEOUT_S", 0.05)
    real, begun = connection._connect, 0

    async def dial(address: Address, protocol: type[asyncio.Protocol]) -> object:
        nonlocal begun
        begun += 1
        if begun == 1:
            await asyncio.sleep(30)
        return await real(address, protocol)

    monkeypatch.setattr(connection, "_connect", dial)
    async with serving(Script([OK])) as (connections, address):
        with pytest.raises(Unreachable):
            await connections.exchange(address, REQUEST, 1)
        monkeypatch.setattr(connection, "CONNECT_TIMEOUT_S", 5)
        assert (await connections.exchange(address, REQUEST, 5)).status == 200
        assert begun == 2


async def test_request_is_not_sent_if_connecting_used_up_its_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its outcome is then certain, and the next attempt has a connection."""
    connect = Dialer.connect

    async def slow_connect(self, address, _timeout_s, protocol):
        await asyncio.sleep(0.05)
        return await connect(self, address, 10, protocol)

    monkeypatch.setattr(Dialer, "connect", slow_connect)
    script = Script([OK])
    async with serving(script) as (connections, address):
        with pytest.raises(Unreachable):
            await connections.exchange(address, REQUEST, 0.01)
        assert (await connections.exchange(address, REQUEST, 10)).status == 200
        assert script.accepted == 1


async def test_connection_that_closes_before_its_first_use_is_unreachable() -> None:
    class Closing(asyncio.Protocol):
        def connection_made(self, transport):
            transport.close()

    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(Unreachable, match="closed"):
        await Dialer().connect(Address("http://n1", "n1", *server.getsockname()), 5, Closing)
