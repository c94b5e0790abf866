"""Wrong passwords are limited and audited. Invalid tokens are only rejected."""

import asyncio
import time
from collections import Counter

import pytest

from raftos.errors import Unauthorized
from raftos.member.auth import recent_passwords
from raftos.member.auth.access import AccessService
from raftos.rpc.access import LogIn
from raftos.security import keys, passwords, throttle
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


@pytest.mark.slow
def test_repeated_grpc_login_skips_argon2_until_the_password_changes_or_a_minute_passes(
    tmp_path, monkeypatch
):
    checked = []
    verify = passwords.verify
    monkeypatch.setattr(passwords, "verify", lambda *given: checked.append(given[0]) or verify(*given))

    async def scenario(api, admin):
        access = AccessService(api.member, keys.PLAIN)

        def log_in(password):
            return access.shared_token_for(LogIn("ann", password), "host", time.monotonic() + 30)

        await admin.access.put_user("ann", "user", password="first password")
        checked.clear()
        assert await log_in("first password") == await log_in("first password")
        assert checked == ["first password"]
        with pytest.raises(Unauthorized):
            await log_in("wrong")

        await admin.access.put_user("ann", "user", password="second password")
        with pytest.raises(Unauthorized):
            await log_in("first password")

        monkeypatch.setattr(recent_passwords, "REMEMBERED_S", 0)
        checked.clear()
        await log_in("second password")
        await asyncio.sleep(0.01)
        await log_in("second password")
        assert checked == ["second password"] * 2

    run(tmp_path, scenario)


@pytest.mark.slow
def test_remembered_password_does_not_overtake_the_guesses_that_throttle_it(tmp_path, monkeypatch):
    monkeypatch.setattr(throttle, "ALLOWED", 2)
    monkeypatch.setattr(throttle, "GUESS_INTERVAL_S", 3600)

    async def scenario(api, admin):
        access = AccessService(api.member, keys.PLAIN)
        await admin.access.put_user("ann", "user", password="right password")
        deadline = time.monotonic() + 30
        await access.shared_token_for(LogIn("ann", "right password"), "own host", deadline)
        guesses = [LogIn("ann", each) for each in ("a", "b", "c", "right password")]
        logins = (access.shared_token_for(each, "other host", deadline) for each in guesses)
        errors = await asyncio.gather(*logins, return_exceptions=True)
        assert [each.http_status for each in errors] == [401, 401, 429, 429]

    run(tmp_path, scenario)


def test_revoked_token_is_always_unauthorized(tmp_path):
    async def scenario(api, _):
        header = f"Bearer {keys.mint(keys.PLAIN)}"
        assert {(await api.get("/v1/status", authorization=header)).status for _ in range(30)} == {401}

    run(tmp_path, scenario)
