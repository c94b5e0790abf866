"""Browser logins: split tokens in cookies, and single-use login codes."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from raftos.api.cookies import BrowserLogins
from raftos.api.http.connection import Request
from raftos.rpc.access import LoggedIn, LogIn
from raftos.security import keys, passwords
from raftos.state.domains.access import PutUser, RevokeToken
from tests.unit.api.credentials import agreed, token_of
from tests.unit.api.harness import Api, Response, run

ANN = {"user": "ann", "password": "correct", "cookie": True}


def cookie_of(answer: Response) -> str:
    """Return the response's cookie as a browser would send it back."""
    return answer.headers["set-cookie"].partition(";")[0]


async def page(api: Api, path: str = "/v1/login/enter", wanted: Any = None) -> dict[str, str | None]:
    """Log a browser in, by default as the administrator, and return its request headers."""
    if wanted is None:
        wanted = {**(await api.post("/v1/login/code", {})).json, "cookie": True}
    answer = await api.post(path, wanted, authorization=None)
    assert answer.status == 200, answer.body
    return {"cookie": cookie_of(answer), "authorization": f"Bearer {answer.json['token']}"}


@pytest.mark.slow
def test_only_matching_cookie_and_token_halves_authenticate(tmp_path: Path) -> None:
    """The two halves work at any member."""

    async def scenario(api: Api) -> None:
        await agreed(api, PutUser("ann", "operator", passwords.hashed("correct")))
        one, other = await page(api, "/v1/login", ANN), await page(api)
        nothing: dict[str, str | None] = {"cookie": None, "authorization": None}
        pairs = [(one, one), (other, other), (one, other), (one, nothing), (nothing, one)]
        answers = [
            await api.get("/v1/whoami", cookie=kept["cookie"], authorization=sent["authorization"])
            for kept, sent in pairs
        ]
        assert [answer.status for answer in answers] == [200, 200, 401, 401, 401]
        assert answers[0].json["name"] == "ann"
        half, cookie = str(one["authorization"]).removeprefix("Bearer "), str(one["cookie"]).partition("=")[2]
        elsewhere = await api.members["n2"].identify(keys.whole(half, cookie), time.monotonic() + 5)
        assert elsewhere.role == "operator"

    run(tmp_path, scenario, names=["n1", "n2"])


def test_cross_site_requests_are_denied_even_with_both_halves(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        own = await page(api)
        for header, value in (("sec-fetch-site", "same-site"), ("origin", "http://127.0.0.1:8080")):
            answer = await api.request("GET", "/v1/whoami", headers={**own, header: value})
            assert answer.status == 403
        assert (
            await api.request("GET", "/v1/whoami", headers={**own, "sec-fetch-site": "none"})
        ).status == 200

    run(tmp_path, scenario)


def test_logout_clears_the_cookie_and_revokes_the_token(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        own = await page(api)
        gone = await api.request("POST", "/v1/logout", b"{}", own)
        assert f"raftos-{api.port}=; " in gone.headers["set-cookie"]
        assert "Max-Age=0" in gone.headers["set-cookie"]
        assert (await api.request("GET", "/v1/whoami", headers=own)).status == 401

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("tls", "host", "begins", "secure"),
    [
        (False, "localhost:4001", "raftos-4001=", False),
        (True, "[::1]:4003", "raftos-4003=", True),
        (True, "db1.example", "raftos-443=", True),
    ],
)
def test_cookie_is_http_only_and_named_by_port(tls: bool, host: str, begins: str, secure: bool) -> None:
    """With TLS it is also Secure."""
    request = Request(headers={b"host": host.encode()})
    given = LoggedIn(str(keys.mint(keys.PLAIN)), "ann", "viewer", None)
    _, header = BrowserLogins(tls=tls).begin(request, LogIn("ann", "x", cookie=True), given)
    assert header.startswith(f"Set-Cookie: {begins}")
    assert "; HttpOnly; SameSite=Strict" in header
    assert ("; Secure" in header) is secure


def test_login_code_is_single_use_and_expires(tmp_path: Path) -> None:
    """Logging out does not make it usable again, and the login is audited."""

    async def scenario(api: Api) -> None:
        noted: list[tuple[Any, ...]] = []
        api.member.writes.on_audit(lambda *said: noted.append(said))
        code = (await api.post("/v1/login/code", {})).json["code"]
        late = (await api.post("/v1/login/code", {})).json["code"]
        own = await page(api, wanted={"code": code, "cookie": True})
        me = await api.request("GET", "/v1/whoami", headers=own)
        assert me.json["name"] == "admin"
        assert me.json["role"] == "admin"
        assert (await api.request("POST", "/v1/logout", b"{}", own)).status == 200
        api.consensus.behind_ms = -61_000
        for used in (code, late, f"x{code}", "nonsense"):
            refused = await api.post("/v1/login/enter", {"code": used}, authorization=None)
            assert refused.status == 401, used
            assert "already used" in refused.message, used
        assert noted == [("admin", "127.0.0.1", "login", "", None)]

    run(tmp_path, scenario)


def test_revoking_a_login_ends_the_browser_logins_derived_from_it(tmp_path: Path) -> None:

    async def scenario(api: Api) -> None:
        header = await token_of(api, "viewer")
        first = await api.post("/v1/login/code", {}, authorization=header)
        browser = await page(api, wanted={**first.json, "cookie": True})
        second = await api.request("POST", "/v1/login/code", b"{}", browser)
        other = await page(api, wanted={**second.json, "cookie": True})
        left = await api.request("POST", "/v1/login/code", b"{}", other)
        assert (await api.request("GET", "/v1/whoami", headers=other)).json["role"] == "viewer"
        await agreed(api, RevokeToken(header.split("_")[2]))
        for each in (browser, other):
            assert (await api.request("GET", "/v1/whoami", headers=each)).status == 401
        assert (await api.post("/v1/login/enter", left.json, authorization=None)).status == 401

    run(tmp_path, scenario)


@pytest.mark.parametrize(("has_cookie", "status"), [(True, 401), (False, 200)])
def test_logout_ends_a_replaced_login_only_if_the_browser_had_it(
    tmp_path: Path, has_cookie: bool, status: int
) -> None:
    async def scenario(api: Api) -> None:
        old = await page(api)
        wanted = {**(await api.post("/v1/login/code", {})).json, "cookie": True}
        sent = old if has_cookie else {**old, "cookie": None}
        entered = await api.post("/v1/login/enter", wanted, **sent)
        new = {"cookie": cookie_of(entered), "authorization": f"Bearer {entered.json['token']}"}
        assert (await api.request("POST", "/v1/logout", b"{}", new)).status == 200
        assert (await api.request("GET", "/v1/whoami", headers=old)).status == status

    run(tmp_path, scenario)
