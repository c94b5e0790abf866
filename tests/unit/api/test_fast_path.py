"""The fast path for commands with repeated request headers, and the invalidation of its cache."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from raftos.member.auth.credentials import Credentials
from tests.unit.api.harness import TOKEN, Api, Peer, Response, run


def put(api: Api, key: str, **fields: Any) -> bytes:
    """Build a `kv.put` request. Bodies are padded to one length, so all requests have identical headers."""
    body = json.dumps({"key": key, "value": "1", **fields}).ljust(100)
    lines = [
        "POST /v1/kv/put HTTP/1.1", f"Host: 127.0.0.1:{api.port}", f"Authorization: Bearer {TOKEN}",
        "Content-Type: application/json", f"Content-Length: {len(body)}", "", body,
    ]  # fmt: skip
    return "\r\n".join(lines).encode()


def serve(tmp_path: Path, scenario: Callable[[Api, list[Peer]], Awaitable[None]], count: int = 1) -> None:
    """Run a scenario with `count` connections to a fresh API that has cached the headers of `put`."""

    async def connected(api: Api) -> None:
        peers = [await api.connect() for _ in range(count)]
        assert (await exchange(peers[0], put(api, "first"))).status == 200
        await scenario(api, peers)
        for peer in peers:
            peer.writer.close()

    run(tmp_path, connected)


async def exchange(peer: Peer, request: bytes) -> Response:
    peer.send(request)
    return await peer.response()


def test_cached_headers_skip_authentication_until_cleared(tmp_path: Path) -> None:
    """The secret is replaced, so only requests that skip authentication succeed."""

    async def scenario(api: Api, peers: list[Peer]) -> None:
        [peer] = peers
        api.member.credentials = api.member.authorizer._credentials = Credentials([bytes(32)])
        second = await exchange(peer, put(api, "b"))
        assert second.json == {"key": "b", "version": 1, "revision": 2}
        assert (await exchange(peer, put(api, "b", expect_version=7))).code == "conflict"
        assert (await exchange(peer, put(api, ""))).code == "invalid"
        api.consensus.trouble = "the disk is full"
        full = await exchange(peer, put(api, "c"))
        assert full.status == 503
        assert full.code == "not_ready"
        assert full.message == "the disk is full"
        # An invalid body takes the normal path.
        assert (await exchange(peer, put(api, "c", colour="red"))).code == "unauthorized"
        api.app.repeated.clear()
        assert (await exchange(peer, put(api, "c"))).code == "unauthorized"

    serve(tmp_path, scenario)


def test_fast_path_requests_are_counted_in_metrics(tmp_path: Path) -> None:

    async def scenario(api: Api, peers: list[Peer]) -> None:
        [peer] = peers
        for number in range(5):
            await exchange(peer, put(api, str(number)))
        await exchange(peer, put(api, "0", expect_version=7))
        text = (await api.get("/metrics")).body.decode()
        for status, count in (("200", 6), ("409", 1)):
            labels = f'route="/v1/kv/put",status="{status}"'
            assert f"raftos_http_request_seconds_count{{{labels}}} {count}.0\n" in text

    serve(tmp_path, scenario)


def test_commands_from_many_connections_are_batched(tmp_path: Path) -> None:
    """Each client still gets its own result or error."""

    async def scenario(api: Api, peers: list[Peer]) -> None:
        before = api.consensus.proposals
        for number, peer in enumerate(peers):
            peer.send(put(api, str(number), **({"expect_version": 7} if number == 3 else {})))
        answers = [await peer.response() for peer in peers]
        assert [answer.json.get("key") for answer in answers] == [
            None if number == 3 else str(number) for number in range(16)
        ]
        assert answers[3].code == "conflict"
        assert api.consensus.proposals <= before + 4

    serve(tmp_path, scenario, 16)


def test_pipelined_requests_are_answered_in_order(tmp_path: Path) -> None:

    async def scenario(api: Api, peers: list[Peer]) -> None:
        [peer] = peers
        api.cluster.delay_s = 0.03
        for key in "abc":
            peer.send(put(api, key))
            await asyncio.sleep(0.01)
            peer.send(put(api, key + "1") + put(api, key + "2"))
            await asyncio.sleep(0.01)
        keys = [(await peer.response()).json["key"] for _ in range(9)]
        assert keys == ["a", "a1", "a2", "b", "b1", "b2", "c", "c1", "c2"]

    serve(tmp_path, scenario)


def test_bug_returns_a_fault_and_keeps_the_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:

    async def scenario(api: Api, peers: list[Peer]) -> None:
        [peer] = peers

        def broken(*_: object) -> object:
            raise RuntimeError("inside")

        with monkeypatch.context() as patched:
            patched.setattr(api.member, "submit", broken)
            answer = await exchange(peer, put(api, "a"))
            assert answer.status == 500
            assert answer.code == "fault"
        assert (await exchange(peer, put(api, "a"))).status == 200

    serve(tmp_path, scenario)


def test_headers_authenticated_before_a_clear_are_not_cached(tmp_path: Path) -> None:
    """Otherwise a token revoked while its command is in flight would stay valid."""

    async def scenario(api: Api, peers: list[Peer]) -> None:
        [peer] = peers
        api.app.repeated.clear()
        api.cluster.delay_s = 0.1
        peer.send(put(api, "a"))
        await asyncio.sleep(0.05)
        api.app.repeated.clear()
        assert (await peer.response()).status == 200
        assert len(api.app.repeated) == 0

    serve(tmp_path, scenario)


def test_fast_path_reports_a_lost_quorum(tmp_path: Path) -> None:

    async def scenario(api: Api, peers: list[Peer]) -> None:
        [peer] = peers
        assert "raftos-quorum" not in (await exchange(peer, put(api, "a"))).headers
        api.cluster.cut("id-n1")
        assert (await exchange(peer, put(api, "b"))).headers.get("raftos-quorum") == "lost"

    serve(tmp_path, scenario)
