"""Tests of the local proxy that `raftos dashboard` runs for a cluster with TLS."""

from __future__ import annotations

import asyncio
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
