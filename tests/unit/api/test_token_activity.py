"""Lists of tokens have their creator, age and approximate last use."""

import asyncio
import time
from contextlib import closing

import pytest

from raftos.member.auth.token_uses import record_token_uses
from tests.unit.api.harness import Peer, advancing
from tests.unit.api.restricted import Etcd, client_of, run, s3_request


async def listed(api, admin, token_id):
    """Run the member's job of each minute, and return the token as listed."""
    await record_token_uses(api.member, time.monotonic() + 60)
    return next(each for each in await admin.access.tokens() if each.id == token_id)


async def use_http(api, token):
    await api.get("/v1/kv/list", authorization=f"Bearer {token}")


async def use_s3(api, token):
    await s3_request(api, token, "GET", "/")


async def use_etcd(api, token):
    async with Etcd(api) as etcd:
        await etcd.request(token, "kv/range", {"key": "YQ=="})


@pytest.mark.parametrize("use", [use_http, use_s3, use_etcd])
def test_use_is_written_once_an_hour(tmp_path, monkeypatch, use):
    advance = advancing(monkeypatch)

    async def scenario(api, admin):
        made = await admin.access.create_token("user", policies=["unrestricted"])
        await use_http(api, made.token[:-8] + "a" * 8)
        assert (await listed(api, admin, made.id)).used_ms is None
        await use(api, made.token)
        first = await listed(api, admin, made.id)
        assert first.used_ms >= first.created_ms
        applied_index = api.machine.applied_index
        await use(api, made.token)
        await listed(api, admin, made.id)
        assert api.machine.applied_index == applied_index
        advance(days=1)
        rotated = await admin.access.rotate_token(made.id, overlap_s=0)
        assert await listed(api, admin, made.id) == first
        await use(api, rotated.token)
        assert (await listed(api, admin, made.id)).used_ms >= first.used_ms + 86_400_000

    run(tmp_path, scenario)


def test_fast_path_counts_as_use(tmp_path, monkeypatch):
    advance = advancing(monkeypatch)

    async def scenario(api, admin):
        made = await admin.access.create_token("user", policies=["unrestricted"])
        body = '{"key": "a", "value": "1"}'
        request = (
            f"POST /v1/kv/put HTTP/1.1\r\nHost: 127.0.0.1:{api.port}\r\n"
            f"Authorization: Bearer {made.token}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
        )
        peer = Peer(*await asyncio.open_connection("127.0.0.1", api.port))
        dates = set()
        with closing(peer.writer):
            for _ in range(2):
                peer.send(request.encode())
                await peer.response()
                dates.add((await listed(api, admin, made.id)).used_ms)
                assert len(api.app.repeated) > 0
                advance(days=1)
        assert len(dates) == 2

    run(tmp_path, scenario)


def test_creator_is_who_made_the_current_secret(tmp_path):
    async def scenario(api, admin):
        parent = await admin.access.create_token("admin")
        async with client_of(api, parent.token) as client:
            child = await client.access.create_token("user", policies=["unrestricted"])
        assert (await listed(api, admin, child.id)).creator == f"token:{parent.id}"
        await admin.access.rotate_token(child.id, overlap_s="1h")
        assert (await listed(api, admin, child.id)).creator == "cluster"

    run(tmp_path, scenario)
