"""`/v1/batch`: independent items, in order, one result each."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

import msgspec

from raftos.api.http.connection import _Body
from raftos.state.command import format_request_id, new_request_id
from tests.unit.api.harness import Api, run


def put(key: str, value: Any = b"1") -> dict[str, Any]:
    return {"command": {"type": "kv.put", "key": key, "value": value}}


def get(key: str, **extra: Any) -> dict[str, Any]:
    return {"query": {"type": "kv.get", "key": key}, **extra}


def test_batch_returns_results_in_item_order(tmp_path: Path) -> None:
    """Commands run first, so the queries of the same batch see them."""

    async def scenario(api: Api) -> None:
        results = await api.batch([get("a"), put("a", b"\xff"), get("a", consistency="stale"), put("b")])
        item = {"key": "a", "version": 1, "revision": 1, "value": b"\xff"}
        assert results == [
            {"ok": item},
            {"ok": {"key": "a", "version": 1, "revision": 1}},
            {"ok": item},
            {"ok": {"key": "b", "version": 1, "revision": 2}},
        ]

    run(tmp_path, scenario)


def test_batch_uses_one_proposal_or_else_one_read_barrier(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await api.batch([item for number in range(50) for item in (put(f"k{number}"), get(f"k{number}"))])
        assert api.consensus.proposals == 1
        assert api.consensus.barriers == 0  # The commit has confirmed the leader.
        await api.batch([get(f"k{number}") for number in range(50)])
        assert api.consensus.barriers == 1

    run(tmp_path, scenario)


def test_json_batch_gets_a_json_response(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        request_id = format_request_id(new_request_id(time.time_ns() // 1_000_000))
        items = [{"request_id": request_id, **put("a", "text")}, put("b"), get("a"), get("missing")]
        items[1]["command"] = {"type": "kv.put", "key": "b", "value_base64": "/w=="}
        response = await api.post("/v1/batch", {"items": items, "timeout_ms": 1000})
        assert response.headers["content-type"] == "application/json"
        first, second, third, fourth = response.json["results"]
        assert first == {"ok": {"key": "a", "version": 1, "revision": 1}}
        assert second == {"ok": {"key": "b", "version": 1, "revision": 2}}
        assert third == {"ok": {"key": "a", "version": 1, "revision": 1, "value": "text"}}
        assert fourth["error"]["code"] == "not_found"

    run(tmp_path, scenario)


def test_batch_renews_generated_ids_after_stale_cluster_time(tmp_path: Path) -> None:
    """An expired id from the client is rejected instead."""

    async def scenario(api: Api) -> None:
        api.consensus.behind_ms = 11 * 60_000
        own = new_request_id(api.consensus.cluster_time_ms())
        first, second, third = await api.batch([put("a"), put("b") | {"request_id": own}, put("c")])
        assert first["ok"]["version"] == 1
        assert third["ok"]["version"] == 1
        assert second["error"]["code"] == "expired"
        assert api.consensus.proposals == 2

    run(tmp_path, scenario)


def test_invalid_item_does_not_affect_the_others(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        for wrong in (
            {},
            put("a") | get("a"),
            put(""),
            put("a", 7),
            {"command": {"type": "kv.unheard_of"}},
            {"command": {"type": "kv.put", "key": "a"}},
            {"query": {"type": "kv.get", "colour": 1}},
            get("a", consistency="maybe"),
            put("a") | {"request_id": b"short"},
            put("a") | {"request_id": 7},
            {"colour": 1},
        ):
            before, bad, after = await api.batch([put("x"), wrong, get("x")])
            assert bad["error"]["code"] in {"invalid", "not_found"}, wrong
            assert bad["error"]["message"]
            assert "ok" in before
            assert "ok" in after

    run(tmp_path, scenario)


def test_rejected_command_does_not_affect_the_others(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        taken = {"command": {"type": "kv.put", "key": "a", "value": b"", "expect_version": 9}}
        refused, done = await api.batch([taken, put("a")])
        assert refused["error"]["code"] == "conflict"
        assert done["ok"]["version"] == 1

    run(tmp_path, scenario)


def test_only_stale_reads_succeed_without_a_quorum(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        await api.batch([put("a")])
        api.cluster.cut("id-n2")
        api.cluster.cut("id-n3")
        write, read, stale = await api.batch([put("a"), get("a"), get("a", consistency="stale")])
        assert write["error"]["code"] == "no_quorum"
        assert read["error"]["code"] == "no_quorum"
        assert read["error"]["retryable"] is True
        assert stale["ok"]["value"] == b"1"

    run(tmp_path, scenario, names=["n1", "n2", "n3"])


def test_malformed_batch_is_rejected_as_a_whole(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        for body in (b"", b"\xc1", msgspec.msgpack.encode([1]), msgspec.msgpack.encode({"items": [1]})):
            response = await api.request("POST", "/v1/batch", body, {"content-type": "application/msgpack"})
            assert response.status == 400, body
            assert response.code == "invalid", body

    run(tmp_path, scenario)


def test_stream_to_a_fast_reader_lets_other_work_run() -> None:
    async def scenario() -> None:
        writable, ran = asyncio.Event(), []
        writable.set()
        asyncio.get_running_loop().call_soon(ran.append, "heartbeat")
        await _Body(asyncio.Transport(), writable).drained()
        assert ran == ["heartbeat"]

    asyncio.run(scenario())
