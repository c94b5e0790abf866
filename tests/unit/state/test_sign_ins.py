"""The logins of one browser are revoked together."""

from __future__ import annotations

from itertools import pairwise

import pytest

from raftos.levels import SIGN_INS_SINCE
from raftos.state.command import Rejected
from raftos.state.domains.access import (
    MAX_DERIVED,
    CreateToken,
    DeriveToken,
    ListTokens,
    PutUser,
    RevokeToken,
    sign_ins,
)
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder

HASH = "0f" * 32
TTL_MS = 60_000


def start(feeder: Feeder, level: int = SIGN_INS_SINCE) -> None:
    """Create a user with a terminal's login, `cli`."""
    enabled(feeder.machine, level)
    feeder.ok(PutUser("ann", "user"))
    feeder.ok(CreateToken("cli", HASH, "ann", user="ann"))


def derive(feeder: Feeder, *chain: str) -> None:
    """Derive each login from the one before it."""
    for source, token_id in pairwise(chain):
        feeder.ok(DeriveToken(token_id, HASH, source, TTL_MS))


def ids(feeder: Feeder) -> set[str]:
    return {token.id for token in feeder.ask(ListTokens()).items}


@pytest.mark.parametrize("parent", ["cli", "admin"])
@pytest.mark.parametrize("revoked", ["n1", "n2", "n3"])
def test_any_login_ends_its_sign_in_and_no_other(feeder: Feeder, parent: str, revoked: str) -> None:
    start(feeder)
    derive(feeder, parent, "n1", "n2", "n3")
    derive(feeder, parent, "other")
    feeder.ok(RevokeToken(revoked))
    assert ids(feeder) == {"cli", "other"}


def test_password_login_of_a_browser_ends_with_a_derived_one(feeder: Feeder) -> None:
    start(feeder)
    feeder.ok(CreateToken("n1", HASH, "ann", user="ann", is_browser_login=True))
    derive(feeder, "n1", "n2")
    feeder.ok(RevokeToken("n2"))
    assert ids(feeder) == {"cli"}


def test_code_of_an_ended_sign_in_creates_no_login(feeder: Feeder) -> None:
    start(feeder)
    derive(feeder, "cli", "n1", "n2")
    feeder.ok(RevokeToken("n2"))
    [result] = feeder.do(DeriveToken("late", HASH, "n1", TTL_MS))
    assert isinstance(result, Rejected)
    assert result.code == "denied"


def test_sign_in_outlasts_the_eviction_of_its_first_login(feeder: Feeder) -> None:
    start(feeder)
    derive(feeder, "cli", *(f"d{number}" for number in range(MAX_DERIVED + 2)))
    feeder.ok(RevokeToken("d3"))
    assert ids(feeder) == {"cli"}


@pytest.mark.parametrize(("replaced", "left"), [("old1", {"cli"}), ("cli", {"cli", "old1", "old2"})])
def test_only_a_replaced_browser_login_is_merged(feeder: Feeder, replaced: str, left: set[str]) -> None:
    start(feeder)
    derive(feeder, "cli", "old1", "old2")
    feeder.ok(DeriveToken("new", HASH, "admin", TTL_MS, replaces=replaced))
    feeder.ok(RevokeToken("new"))
    assert ids(feeder) == left


def test_merged_sign_in_has_a_bound(feeder: Feeder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sign_ins, "MAX_MERGED", 2)
    start(feeder)
    derive(feeder, "cli", "old1", "old2")
    feeder.ok(DeriveToken("new", HASH, "cli", TTL_MS, replaces="old1"))
    feeder.ok(RevokeToken("new"))
    assert ids(feeder) == {"cli", "old1", "old2"}


def test_logins_of_a_lower_level_end_alone_but_pass_on_a_sign_in(feeder: Feeder) -> None:
    start(feeder, SIGN_INS_SINCE - 1)
    derive(feeder, "cli", "n1", "n2", "n3")
    feeder.ok(RevokeToken("n3"))
    assert ids(feeder) == {"cli", "n1", "n2"}
    enabled(feeder.machine)
    derive(feeder, "n2", "later")
    feeder.ok(RevokeToken("later"))
    assert ids(feeder) == {"cli", "n1"}
