"""The limits on connections to a TLS port before their handshake completes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import pytest
import uvloop

from raftos.client.http.trust import Trust
from raftos.host.address import can_connect
from raftos.security import acceptor
from raftos.security.acceptor import Acceptor, bind
from raftos.security.certificates import Certificates
from raftos.security.tls import trusting

OWN = Certificates([b"s" * 32])
CLIENT_HELLO = b"\x16\x03\x01"


class Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


class Port:
    """A TLS echo server. `refused` collects the reasons for rejected connections."""

    def __init__(self, timeout_s: float) -> None:
        self.refused: list[str] = []
        listener = bind("127.0.0.1", 0)
        self.number: int = listener.getsockname()[1]
        self.arrivals = Acceptor(
            listener,
            Echo,
            lambda _remote, reason: self.refused.append(reason),
            context=OWN.api,
            timeout_s=timeout_s,
            plain=b"use TLS",
        )

    async def say(self, first: bytes = b"") -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect without TLS, and send `first`."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.number)
        writer.write(first)
        return reader, writer

    async def echoes(self) -> bool:
        """Whether a legitimate TLS client can connect and get an echo."""
        context = trusting(OWN.authorities_pem)
        reader, writer = await asyncio.open_connection("127.0.0.1", self.number, ssl=context)
        writer.write(b"hello")
        answer = await reader.read(5)
        writer.transport.abort()
        return answer == b"hello"


@asynccontextmanager
async def port(timeout_s: float = 5.0) -> AsyncIterator[Port]:
    opened = Port(timeout_s)
    opened.arrivals.start()
    try:
        async with asyncio.timeout(20):
            yield opened
    finally:
        await opened.arrivals.close()


def test_idle_connections_do_not_lock_out_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """Above the limits, the oldest idle or handshaking connection is dropped."""
    monkeypatch.setattr(acceptor, "MAX_WAITING", 20)
    monkeypatch.setattr(acceptor, "MAX_HANDSHAKES", 5)

    async def scenario() -> None:
        async with port() as opened:
            clients = [await opened.say() for _ in range(30)]
            clients += [await opened.say(CLIENT_HELLO) for _ in range(10)]
            assert await opened.echoes()
            assert opened.refused
            assert set(opened.refused) == {"too many concurrent handshakes"}
            assert await clients[0][0].read() == b""
            for _, writer in clients:
                writer.transport.abort()

    uvloop.run(scenario())


@pytest.mark.parametrize("first", [b"", CLIENT_HELLO], ids=["silent", "half a handshake"])
def test_stalled_handshake_times_out(first: bytes) -> None:

    async def scenario() -> None:
        async with port(timeout_s=0.2) as opened:
            reader, writer = await opened.say(first)
            assert await reader.read() == b""
            assert opened.refused == ["the handshake timed out"]
            writer.transport.abort()

    uvloop.run(scenario())


def test_plain_client_is_told_to_use_tls() -> None:
    """The whole response arrives, although the server never parses the large request."""

    async def scenario() -> None:
        async with port() as opened:
            reader, writer = await opened.say(b"POST / HTTP/1.1\r\n\r\n" + bytes(300_000))
            assert await reader.read() == b"use TLS"
            writer.close()
            while not opened.refused:  # noqa: ASYNC110 - a list has no event
                await asyncio.sleep(0.01)
            assert opened.refused == ["it does not use TLS"]

    uvloop.run(scenario())


def test_close_drops_pending_connections_without_reporting_them() -> None:

    async def scenario() -> None:
        async with port() as opened:
            clients = [await opened.say(first) for first in (b"", CLIENT_HELLO)]
            await asyncio.sleep(0.05)
        assert not opened.refused
        for reader, writer in clients:
            assert await reader.read() == b""
            writer.transport.abort()

    uvloop.run(scenario())


def test_few_handshakes_start_per_iteration_and_stalled_ones_block_none() -> None:

    async def scenario() -> None:
        started, iteration = Counter[int](), 0

        def make() -> Echo:
            started[iteration] += 1
            return Echo()

        async with port(timeout_s=60) as opened:
            opened.arrivals._make = make
            clients = [await opened.say() for _ in range(60)]
            assert await opened.echoes()
            for _, writer in clients:
                writer.write(CLIENT_HELLO)
            while started.total() <= len(clients):
                iteration += 1
                await asyncio.sleep(0)
            assert await opened.echoes()
            for _, writer in clients:
                writer.transport.abort()
        assert max(started.values()) <= 8  # The counter can advance in the middle of an iteration.

    uvloop.run(scenario())


def test_endpoint_check_of_a_peer_is_not_reported_as_rejected() -> None:

    async def scenario() -> None:
        async with port() as opened:
            assert await can_connect(f"https://127.0.0.1:{opened.number}", 10, trusting(OWN.authorities_pem))
            assert await opened.echoes()  # By now, the server has handled the earlier connection.
            assert opened.refused == []

    uvloop.run(scenario())


def test_name_check_of_a_client_is_not_reported_as_rejected() -> None:

    async def scenario() -> None:
        async with port() as opened:
            assert await Trust(authority=OWN.authorities_pem).covers("127.0.0.1", opened.number)
            assert await opened.echoes()
            assert opened.refused == []

    uvloop.run(scenario())
