"""Tests of the local proxy that `raftos dashboard` runs for a cluster with TLS."""

from __future__ import annotations

import asyncio
import gc
import socket
import struct
import weakref
from contextlib import aclosing

import pytest

from raftos.client.http.trust import Trust
from raftos_cli.dashboard import Relay
from tests.ports import free_port


@pytest.mark.parametrize(
    ("hosts", "status"),
    [
        (["127.0.0.1:{port}"], b"502"),
        (["LocalHost:{port}"], b"502"),
        (["evil.example:{port}"], b"403"),
        (["127.0.0.1"], b"502"),
        (["localhost:8080"], b"502"),
        (["localhost.evil.example:{port}"], b"403"),
        (["127.0.0.1:{port}", "evil.example:{port}"], b"403"),
        ([], b"403"),
    ],
)
async def test_proxy_rejects_foreign_host_headers(hosts: list[str], status: bytes) -> None:
    """An accepted request gets 502, because the proxy reaches no member here."""
    relay = Relay([f"https://127.0.0.1:{free_port()}"], Trust(pin="a" * 26))
    server = await asyncio.start_server(relay.serve, "127.0.0.1", 0)
    async with server, aclosing(relay):
        port = server.sockets[0].getsockname()[1]
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        lines = "".join(f"Host: {host.format(port=port)}\r\n" for host in hosts)
        writer.write(f"GET / HTTP/1.1\r\n{lines}\r\n".encode())
        assert (await reader.read()).split(b" ")[1] == status
        writer.close()


async def test_proxy_finishes_a_held_request_that_the_browser_has_reset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The garbage collector used to destroy the task, and asyncio reported that on the user's terminal."""
    relay = Relay(["https://127.0.0.1:1"], Trust(pin="a" * 26))
    near, far = socket.socketpair()
    monkeypatch.setattr(relay, "_open", lambda *_: asyncio.open_connection(sock=near))
    requests, member = await asyncio.open_connection(sock=far)
    served = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        served.append((weakref.ref(asyncio.current_task()), writer))
        await relay.serve(reader, writer)

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server, aclosing(relay), asyncio.timeout(20):
        with socket.create_connection(server.sockets[0].getsockname()) as browser:
            browser.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            browser.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await requests.readuntil(b"\r\n\r\n")
        reference, writer = served.pop()
        with pytest.raises(ConnectionResetError):
            await writer.wait_closed()
        del writer
        await asyncio.sleep(0)
        gc.collect()
        task = reference()
        member.close()
        assert task is not None
        await task
