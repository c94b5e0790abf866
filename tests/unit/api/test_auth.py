"""The Host and Origin checks, and the resolution of credentials to identities."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from raftos.api.auth import Gate, token_of
from raftos.api.http.connection import Request
from raftos.errors import Denied, RaftosError
from raftos.member.auth.credentials import Credentials
from raftos.security.keys import administrator

SECRET, OTHER = bytes(range(32)), b"o" * 32
TOKEN = str(administrator(SECRET))


def request(**headers: str) -> Request:
    made = Request()
    made.headers = {name.encode(): value.encode() for name, value in headers.items()}
    return made


@pytest.mark.parametrize(
    ("headers", "refusal"),
    [
        ({"host": "127.0.0.1:4001"}, None),
        ({"host": "localhost:4001"}, None),
        ({"host": "LOCALHOST:4001"}, None),
        ({"host": "[::1]:4001"}, None),
        ({"host": "127.0.0.1:4001", "origin": "http://127.0.0.1:4001"}, None),
        ({"host": "127.0.0.1:4001", "origin": "https://127.0.0.1:4001"}, Denied),
        ({"host": "127.0.0.1:4001", "origin": "http://127.0.0.1:4002"}, Denied),
        ({"host": "127.0.0.1:4001", "origin": "null"}, Denied),
        ({"host": "evil.example:4001"}, Denied),
        ({"host": "localhost:8080", "origin": "http://localhost:8080"}, None),
        ({"host": "localhost:8080", "origin": "http://localhost:4001"}, Denied),
        ({"host": "127.0.0.1", "origin": "http://127.0.0.1"}, None),
        ({"host": "127.0.0.1", "origin": "http://127.0.0.1:8080"}, Denied),
        ({"host": "[::1]"}, None),
        ({"host": "localhost.evil.example:4001"}, Denied),
        ({"host": "localhost:4001.evil.example"}, Denied),
        ({"host": "evil.example"}, Denied),
        ({"host": ""}, Denied),
        ({}, Denied),
    ],
)
def test_foreign_host_or_origin_is_denied(headers: dict[str, str], refusal: type[RaftosError] | None) -> None:
    with nullcontext() if refusal is None else pytest.raises(refusal):
        Gate("127.0.0.1").admit(request(**headers))


@pytest.mark.parametrize(
    ("headers", "refusal"),
    [
        ({"host": "balancer.example"}, None),
        ({"host": "10.1.2.3:30001", "origin": "https://10.1.2.3:30001"}, None),
        ({"host": "balancer.example", "origin": "http://balancer.example"}, Denied),
        ({"host": "balancer.example", "origin": "https://evil.example"}, Denied),
    ],
)
def test_tls_accepts_any_host_but_no_foreign_origin(
    headers: dict[str, str], refusal: type[RaftosError] | None
) -> None:
    with nullcontext() if refusal is None else pytest.raises(refusal):
        Gate("10.1.2.3", tls=True).admit(request(**headers))


@pytest.mark.parametrize(
    "authorization",
    [
        "",
        "Bearer",
        TOKEN,
        f"Basic {TOKEN}",
        f"Bearer {TOKEN[:-1]}2",
        f"Bearer {TOKEN}a",
        f"Bearer {administrator(OTHER)}",
        f"Bearer {SECRET.hex()}",
    ],
)
def test_invalid_credential_has_no_identity(authorization: str) -> None:
    """The cluster secret itself is not a credential either, so it never has to be sent."""
    assert Credentials([SECRET]).identify(token_of(request(authorization=authorization))) is None


def test_both_admin_tokens_work_during_secret_rotation() -> None:
    for secret in (SECRET, OTHER):
        token = token_of(request(authorization=f"Bearer {administrator(secret)}"))
        assert Credentials([SECRET, OTHER]).identify(token).is_holder
