"""Wrong passwords are limited and audited. Invalid tokens are only rejected."""

import asyncio
from collections import Counter

import pytest

from raftos.member.auth.access import AccessService
from raftos.rpc.access import LogIn
from raftos.security import keys, throttle
from tests.unit.api.restricted import Etcd, run


@pytest.mark.slow
def test_throttled_password_is_not_checked_by_any_api(tmp_path, monkeypatch):
    monkeypatch.setattr(throttle, "ALLOWED", 2)
    monkeypatch.setattr(throttle, "GUESS_INTERVAL_S", 3600)

    async def scenario(api, admin):
        await admin.access.put_user("ann", "user", password="a long password")
        audited = []
        api.member.writes.on_audit(lambda *entry: audited.append(entry[:3]))
        for name in ("ann", "a-mistyped-password"):
            responses = await asyncio.gather(
                *(admin.access.login(name, "wrong") for _ in range(6)), return_exceptions=True
            )
            assert Counter(each.http_status for each in responses) == {401: 2, 429: 4}
        right = await api.post("/v1/login", {"user": "ann", "password": "a long password"})
        assert right.status == 429
        assert "retry-after" in right.headers
        async with Etcd(api) as etcd:
            fields = {"name": "ann", "password": "a long password"}
            assert (await etcd.request("", "auth/authenticate", fields)).status == 429
        assert audited == [("ann", "127.0.0.1", "login")] * 2
        access = AccessService(api.member, keys.PLAIN)
        deadline = asyncio.get_running_loop().time() + 30
        assert await access.token_for(LogIn("ann", "a long password"), None, "another address", deadline)

    run(tmp_path, scenario)


def test_revoked_token_is_always_unauthorized(tmp_path):
    async def scenario(api, _):
        header = f"Bearer {keys.mint(keys.PLAIN)}"
        assert {(await api.get("/v1/status", authorization=header)).status for _ in range(30)} == {401}

    run(tmp_path, scenario)
