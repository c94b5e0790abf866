"""The launcher's HTTP client."""

import asyncio
import socket
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest

from raftos.launcher import api


async def test_frozen_member_gets_only_a_probe(monkeypatch):
    async def answer(reader, writer):
        handlers.append(asyncio.current_task())
        while line := await reader.readline():
            if line == b"\r\n":
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n7")
        writer.close()

    def query():
        client = api.Api()
        try:
            return client.query("status")
        finally:
            client._connection.close()

    handlers = []
    monkeypatch.setattr(api, "CONNECT_S", 0.5)
    monkeypatch.setattr(api, "SILENCE_S", 5)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        async with await asyncio.start_server(answer, "127.0.0.1", 0) as healthy:
            endpoints = (f"http://127.0.0.1:{each.getsockname()[1]}" for each in (frozen, *healthy.sockets))
            monkeypatch.setenv("RAFTOS_ENDPOINTS", ",".join(endpoints))
            monkeypatch.setenv("RAFTOS_TOKEN", "token")
            assert await asyncio.to_thread(query) == 7
            await asyncio.gather(*handlers, return_exceptions=True)
        with frozen.accept()[0] as connection:
            assert connection.recv(1024).startswith(b"GET /livez ")


async def test_member_without_a_quorum_is_skipped(monkeypatch):
    async def respond(ending, reader, writer):
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 1\r\n" + ending)

    cut_off = await asyncio.start_server(partial(respond, b"Raftos-Quorum: lost\r\n\r\n1"), "127.0.0.1", 0)
    working = await asyncio.start_server(partial(respond, b"\r\n2"), "127.0.0.1", 0)
    async with cut_off, working:
        urls = [f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in (cut_off, working)]
        monkeypatch.setenv("RAFTOS_ENDPOINTS", ",".join(urls))
        assert await asyncio.to_thread(api.Api("token").query, "status") == 2


def test_pause_does_not_use_up_the_retries(monkeypatch):
    times_s = iter([1, *range(10_000, 10_100)])
    monkeypatch.setattr(api, "time", SimpleNamespace(monotonic=times_s.__next__, sleep=lambda _: None))
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        monkeypatch.setenv("RAFTOS_ENDPOINTS", f"http://127.0.0.1:{unused.getsockname()[1]}")
        with pytest.raises(api.UnreachableError):
            api.Api("token").query("status")
    assert next(times_s) > 10_030
