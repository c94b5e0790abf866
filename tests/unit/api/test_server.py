"""The API server's limit on connections per address."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftos.api import server
from tests.unit.api.harness import Api


def test_connections_per_address_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An excess connection gets a 429, and closing connections frees slots. Loopback is exempt."""
    monkeypatch.setattr(server, "MAX_CONNECTIONS_PER_ADDRESS", 3)

    async def scenario() -> None:
        async with Api(tmp_path) as api:
            get = f"GET /livez HTTP/1.1\r\nHost: 127.0.0.1:{api.port}\r\n\r\n".encode()
            peers = [await api.connect() for _ in range(5)]
            monkeypatch.setattr(server, "is_loopback", lambda _: False)
            late = await api.connect()
            for peer in (*peers, late):
                peer.send(get)
            assert [(await peer.response()).status for peer in peers] == [200] * 5
            refused = await late.response()
            assert refused.status == 429
            assert refused.code == "limit_reached"
            assert await late.closed() is True
            for peer in (*peers, late):
                peer.writer.close()
            while len(api.connections) > 1:  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0.01)
            again = await api.connect()
            again.send(get)
            assert (await again.response()).status == 200
            again.writer.close()

    asyncio.run(scenario())
