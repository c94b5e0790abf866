"""The gate: a table of Host and Origin; and the identities behind credentials."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from raftos.api.auth import Gate, token_of
from raftos.api.http.connection import Request
from raftos.errors import Denied, RaftosError
from raftos.member.auth.credentials import Credentials
from raftos.rpc.base import HOLDER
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
        ({"host": "127.0.0.1"}, Denied),
        ({}, Denied),
    ],
)
def test_pages_of_others_go_no_further(headers: dict[str, str], refusal: type[RaftosError] | None) -> None:
    """Neither one that rebound its name to this address, nor one that sends requests across."""
    with nullcontext() if refusal is None else pytest.raises(refusal):
        Gate("127.0.0.1", 4001).admit(request(**headers))


@pytest.mark.parametrize(
    ("headers", "refusal"),
    [
        ({"host": "127.0.0.1"}, None),
        ({"host": "127.0.0.1:80"}, None),
        ({"host": "Localhost"}, None),
        ({"host": "[::1]"}, None),
        ({"host": "127.0.0.1", "origin": "http://127.0.0.1"}, None),
        ({"host": "127.0.0.1", "origin": "http://127.0.0.1:8080"}, Denied),
        ({"host": "127.0.0.1:8080"}, Denied),
        ({"host": "evil.example"}, Denied),
        ({"host": ""}, Denied),
        ({}, Denied),
    ],
)
def test_a_host_without_a_port_means_port_80(
    headers: dict[str, str], refusal: type[RaftosError] | None
) -> None:
    """Clients leave that port out, of Host and Origin; another port, or another name, is denied as ever."""
    with nullcontext() if refusal is None else pytest.raises(refusal):
        Gate("127.0.0.1", 80).admit(request(**headers))


@pytest.mark.parametrize(
    ("headers", "refusal"),
    [
        ({"host": "balancer.example"}, None),
        ({"host": "10.1.2.3:30001", "origin": "https://10.1.2.3:30001"}, None),
        ({"host": "balancer.example", "origin": "http://balancer.example"}, Denied),
        ({"host": "balancer.example", "origin": "https://evil.example"}, Denied),
    ],
)
def test_with_tls_a_member_answers_to_any_name(
    headers: dict[str, str], refusal: type[RaftosError] | None
) -> None:
    """Load balancers and tunnels have their own; a page of another origin is denied all the same."""
    with nullcontext() if refusal is None else pytest.raises(refusal):
        Gate("10.1.2.3", 4001, tls=True).admit(request(**headers))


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
def test_a_wrong_credential_is_nobodys(authorization: str) -> None:
    """The secret itself is none either: it never has to cross a wire."""
    assert Credentials([SECRET]).identify(token_of(request(authorization=authorization))) is None


def test_while_the_secret_changes_the_administrator_has_two_credentials() -> None:
    """Both are believed, whichever secret is in use."""
    for secret in (SECRET, OTHER):
        token = token_of(request(authorization=f"Bearer {administrator(secret)}"))
        assert Credentials([SECRET, OTHER]).identify(token) is HOLDER
