"""The SDK's key-value and cluster methods, against three members with the real API."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest

from raftos.client import AsyncClient, Client
from raftos.client.kv import Item
from raftos.errors import Conflict, InvalidInput, NotFound, Unauthorized
from raftos.state.domains.kv import Compare, Put, TxnDelete, TxnDeleted, TxnPut, TxnWritten, Written

pytestmark = [pytest.mark.timeout(30), pytest.mark.usefixtures("cluster")]


async def test_get_returns_the_last_put() -> None:
    async with AsyncClient() as client:
        first = await client.kv.put("a", "grüße")
        second = await client.kv.put("a", b"\x00\xff")
        assert first.version == 1
        assert second.version == 2
        assert second.revision > first.revision
        assert await client.kv.get("a") == Item("a", 2, second.revision, b"\x00\xff")


async def test_get_returns_default_for_a_missing_key() -> None:
    async with AsyncClient() as client:
        assert await client.kv.get("a", default=None) is None
        assert await client.kv.get_json("a", default=[1]) == [1]
        with pytest.raises(NotFound, match="'a' does not exist"):
            await client.kv.get_json("a")
        written = await client.kv.put_json("a", {"port": 80, "hosts": ["ü"]}, expect_version=0)
        assert await client.kv.get("a", default=None) == Item(
            "a", 1, written.revision, '{"port":80,"hosts":["ü"]}'.encode()
        )
        assert await client.kv.get_json("a", default=None) == {"port": 80, "hosts": ["ü"]}
        await client.kv.put("a", b"\xff{")
        with pytest.raises(InvalidInput, match="'a' is not valid JSON"):
            await client.kv.get_json("a")


async def test_type_error_names_the_argument() -> None:
    async with AsyncClient() as client:
        cases: list[tuple[Any, tuple[Any, ...], str]] = [
            (client.kv.put, ("a", 5), "bytes or str, not int.*put_json"),
            (client.kv.put, ("a", {}), "bytes or str, not dict"),
            (client.kv.put, (5, "a"), "`key` of kv.put: expected `str`, got `int`"),
            (client.kv.put_json, ("a", object()), "object"),
            (client.kv.get, (None,), "`key` of kv.get"),
            (client.chat.send, ("r", 5), "`text` of chat.post"),
            (client.kv.txn, (), "missing"),
        ]
        for method, arguments, pattern in cases:
            with pytest.raises(TypeError, match=pattern):
                await method(*arguments)
        with pytest.raises(TypeError, match="`key`"):
            client.kv.watch(cast("str", 5))


async def test_repr_shows_cluster_and_endpoints_but_no_token(cluster: list[str]) -> None:
    assert repr(AsyncClient()) == f"<AsyncClient of cluster 'test' at {' '.join(cluster)}>"
    assert repr(Client(["127.0.0.1:9"], token="abc")) == "<Client of http://127.0.0.1:9>"


async def test_write_with_wrong_expected_version_conflicts() -> None:
    async with AsyncClient() as client:
        await client.kv.put("a", "1", expect_version=0)
        with pytest.raises(Conflict):
            await client.kv.put("a", "2", expect_version=0)
        with pytest.raises(Conflict):
            await client.kv.delete("a", expect_version=7)
        assert (await client.kv.get("a")).value == b"1"
        await client.kv.delete("a", expect_version=1)
        with pytest.raises(NotFound):
            await client.kv.get("a")


async def test_put_with_ttl_sets_an_expiry() -> None:
    async with AsyncClient() as client:
        await client.kv.put("a", "1", ttl_s=60)
        expires_ms = (await client.kv.get("a")).expires_ms
        assert expires_ms is not None


async def test_delete_prefix_deletes_more_than_one_batch() -> None:
    async with AsyncClient() as client:
        await client.batch([Put(f"many/{number}", b"") for number in range(2_100)])
        await client.kv.put("other", "1")
        assert await client.kv.delete_prefix("many/") == 2_100
        assert [item.key async for item in client.kv.list()] == ["other"]
        assert await client.kv.delete_prefix("many/") == 0


async def test_list_spans_pages_and_respects_limit() -> None:
    async with AsyncClient() as client:
        await client.batch([Put(f"k/{number:04}", b"v") for number in range(1_500)])
        keys = [item.key async for item in client.kv.list("k/", keys_only=True)]
        assert keys == [f"k/{number:04}" for number in range(1_500)]
        some = [item async for item in client.kv.list("k/", limit=1_201, stale=True)]
        assert len(some) == 1_201
        assert some[-1].key == "k/1200"
        assert some[-1].value == b"v"
        assert [item async for item in client.kv.list("k/", limit=0)] == []


async def test_txn_is_all_or_nothing() -> None:
    async with AsyncClient() as client:
        await client.kv.put("a", "1")
        done = await client.kv.txn(
            compare=[Compare("a", 1), Compare("b", 0)], writes=[TxnPut("b", b"2"), TxnDelete("a")]
        )
        assert done.results == [TxnWritten("b", 1), TxnDeleted("a", deleted=True)]
        with pytest.raises(Conflict):
            await client.kv.txn(compare=[Compare("a", 1)], writes=[TxnPut("b", b"3")])
        assert (await client.kv.get("b")).value == b"2"


async def test_a_batch_of_commands_has_typed_values() -> None:
    async with AsyncClient() as client:
        (written,) = await client.batch([Put("a", b"1")])
        assert isinstance(written, Written)


async def test_members_status_and_leader_are_consistent() -> None:
    async with AsyncClient() as client:
        members, status, leader = await asyncio.gather(
            client.members.list(), client.status(), client.leader.show()
        )
        assert [member.name for member in members] == ["n1", "n2", "n3"]
        assert [node.name for node in status.nodes] == ["n1", "n2", "n3"]
        assert status.leader == leader.leader == "n1"


async def test_leadership_is_transferred_by_name() -> None:
    async with AsyncClient() as client:
        assert (await client.leader.transfer("n2")).leader == "n2"
        assert (await client.leader.show()).leader == "n2"
        with pytest.raises(NotFound):
            await client.leader.transfer("nobody")


async def test_explicit_endpoints_use_the_context_token(cluster: list[str]) -> None:
    for number, endpoint in enumerate(cluster):
        async with AsyncClient([endpoint]) as client:
            assert (await client.kv.put("a", "1")).version == number + 1


async def test_missing_credential_raises_unauthorized(
    cluster: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTOS_HOME", "/nonexistent")
    async with AsyncClient(cluster) as client:
        with pytest.raises(Unauthorized):
            await client.kv.put("a", "1")
        with pytest.raises(Unauthorized):
            await client.status()
