"""Users and tokens: creation, expiry, revocation and use limits."""

from __future__ import annotations

import pytest

from raftos.errors import InvalidInput
from raftos.state.command import Command, Rejected
from raftos.state.domains import access
from raftos.state.domains.access import (
    CreateToken,
    DeriveToken,
    PutUser,
    RemoveUser,
    RevokeToken,
    Token,
    Use,
    User,
)
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder

HASH = "0f" * 32
PASSWORD = "$argon2id$v=19$m=65536,t=3,p=4$c2FsdA$aGFzaA"


@pytest.fixture(autouse=True)
def level(feeder: Feeder) -> None:
    enabled(feeder.machine)


def rejection_code(feeder: Feeder, command: Command) -> str:
    """Apply a command that must be rejected, and return the error code."""
    [result] = feeder.do(command)
    assert isinstance(result, Rejected), result
    return result.code


def tokens(feeder: Feeder) -> dict[str, Token]:
    return {token.id: token for token in feeder.ask(access.ListTokens()).items}


def test_token_is_valid_until_revoked_or_expired(feeder: Feeder) -> None:
    """Both changes bump the counter that invalidates the members' credential caches."""
    feeder.ok(CreateToken("a", HASH, "backup", "viewer", policies=("unrestricted",)))
    feeder.ok(CreateToken("b", HASH, "guest", "user", policies=("unrestricted",), ttl_ms=1_000))
    assert tokens(feeder)["b"] == Token(
        "b", "guest", "user", feeder.now_ms + 1_000, None, created_ms=feeder.now_ms
    )
    assert rejection_code(feeder, CreateToken("a", HASH, "again", "admin")) == "conflict"
    changes = feeder.machine.tallies[access.CHANGES]
    feeder.ok(RevokeToken("a"))
    assert rejection_code(feeder, RevokeToken("a")) == "not_found"
    assert feeder.due(feeder.now_ms + 999) == []
    feeder.now_ms += 1_000
    [expire] = feeder.due()
    assert feeder.ok(expire) == {"expired": 1}
    assert feeder.ok(expire) == {"expired": 0}
    assert tokens(feeder) == {}
    assert feeder.machine.tallies[access.CHANGES] == changes + 2


def test_token_uses_are_counted_once_per_host(feeder: Feeder) -> None:
    """A join that was interrupted and retried spends only one use."""
    feeder.ok(CreateToken("a", HASH, "join", "member", uses=2))
    for by in ("m1", "m2", "m1"):
        feeder.ok(Use("a", by))
    assert tokens(feeder)["a"].uses_left == 0
    assert rejection_code(feeder, Use("a", "m3")) == "denied"
    assert rejection_code(feeder, Use("b", "m1")) == "denied"
    feeder.ok(CreateToken("b", HASH, "join", "member", ttl_ms=5))
    feeder.now_ms += 5
    assert rejection_code(feeder, Use("b", "m1")) == "denied"


def test_login_follows_its_users_current_role(feeder: Feeder) -> None:
    """Removing the user deletes the login; omitting the password leaves it unchanged."""
    assert feeder.ok(PutUser("ann", "admin", PASSWORD)) == {
        "name": "ann",
        "role": "admin",
        "has_password": True,
    }
    assert rejection_code(feeder, CreateToken("a", HASH, "ann", user="bob")) == "not_found"
    feeder.ok(CreateToken("a", HASH, "ann", user="ann"))
    feeder.ok(PutUser("ann", "viewer"))
    assert tokens(feeder)["a"].role == "viewer"
    assert feeder.ask(access.ListUsers()).items == [User("ann", "viewer", has_password=True)]
    feeder.ok(RemoveUser("ann"))
    assert rejection_code(feeder, RemoveUser("ann")) == "not_found"
    assert tokens(feeder) == {}


def test_login_limit_evicts_the_users_oldest_login(feeder: Feeder) -> None:
    feeder.ok(PutUser("ann", "user"))
    feeder.ok(CreateToken("other", HASH, "other", "user", policies=("unrestricted",)))
    for number in range(access.MAX_LOGINS + 1):
        feeder.ok(CreateToken(f"t{number}", HASH, "ann", user="ann"))
    left = tokens(feeder)
    assert len(left) == access.MAX_LOGINS + 1
    assert "t0" not in left
    assert "t1" in left
    assert "other" in left


@pytest.mark.parametrize(
    "command",
    [
        PutUser("two words", "user"),
        PutUser("ann", "user", "secret"),
        CreateToken("a", "short", "x", "user", policies=("unrestricted",)),
        CreateToken("a", HASH, "x", "user", policies=("unrestricted",), ttl_ms=0),
        CreateToken("a", HASH, "x", "user", policies=("unrestricted",), uses=0),
    ],
)
def test_invalid_access_command_fails_validation(command: Command) -> None:
    """A plaintext password in particular must never reach the log."""
    with pytest.raises(InvalidInput):
        command.validate()


def test_derived_token_ends_with_its_parent(feeder: Feeder) -> None:
    """Also checks that a sixth derived token evicts the oldest."""
    feeder.ok(PutUser("ann", "user"))
    feeder.ok(CreateToken("a", HASH, "ann", user="ann", ttl_ms=1_000))
    for number in range(access.MAX_DERIVED + 1):
        made = feeder.ok(DeriveToken(f"d{number}", HASH, "a", 5_000))
        assert made["role"] == "user"
        assert made["expires_ms"] == feeder.now_ms + 1_000
    assert set(tokens(feeder)) == {"a", "d1", "d2", "d3", "d4", "d5"}
    feeder.ok(DeriveToken("deep", HASH, "d5", 5_000))
    feeder.ok(RevokeToken("a"))
    assert tokens(feeder) == {}
    assert rejection_code(feeder, DeriveToken("late", HASH, "a", 5_000)) == "denied"


def test_revoke_agent_deletes_only_that_agents_token(feeder: Feeder) -> None:
    feeder.ok(CreateToken("own", HASH, "m1", "agent"))
    feeder.ok(CreateToken("join", HASH, "agent", "agent"))
    feeder.ok(CreateToken("user", HASH, "m1", "user", policies=("unrestricted",)))
    assert feeder.ok(access.RevokeAgent("m1")) == {"revoked": 1}
    assert set(tokens(feeder)) == {"join", "user"}
