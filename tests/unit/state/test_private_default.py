"""The upgrade to private data takes no access away, and gives none."""

import pytest

from raftos.levels import PRIVATE_SINCE
from raftos.state.domains import chat, cluster, members
from raftos.state.domains.access import (
    AttachPolicy,
    CheckAccess,
    CreateTeam,
    CreateToken,
    ListPolicies,
    PutUser,
    ReleaseName,
    RemoveUser,
    SetDefaultPolicy,
    SetPolicy,
)
from tests.unit.enabling import enabled
from tests.unit.state.task_steps import rejection_code


@pytest.fixture
def old(feeder):
    """A cluster of 0.12.0, with a user, an operator and a token that have no policy."""
    enabled(feeder.machine, PRIVATE_SINCE - 1)
    feeder.do(
        PutUser("ann", "user"), PutUser("olga", "operator"), CreateToken("prom", "0" * 64, "prometheus")
    )
    return feeder


def upgrade(feeder):
    feeder.ok(members.Register("m1", "n1", "", "", "", PRIVATE_SINCE))
    feeder.do(cluster.Enable(PRIVATE_SINCE, ("m1",)))
    assert feeder.machine.level == PRIVATE_SINCE


def may_read(feeder, principal, resource="files:/home/other"):
    return feeder.ask(CheckAccess(principal, resource)).allowed


def test_existing_principals_keep_their_access_and_new_ones_are_private(old):
    upgrade(old)
    old.ok(PutUser("bob", "user"))
    assert [may_read(old, each) for each in ("user:ann", "token:prom", "user:bob")] == [True, True, False]
    assert old.ask(ListPolicies()).named_secrets


def test_team_is_refused_until_each_is_confirmed_or_restricted(old):
    upgrade(old)
    assert old.ask(ListPolicies()).unconfirmed == ["token:prom", "user:ann"]
    old.ok(AttachPolicy("monitor", "token:prom"))
    assert rejection_code(old, CreateTeam("lab")) == "conflict"
    old.ok(AttachPolicy("unrestricted", "user:ann"))
    old.ok(CreateTeam("lab"))
    assert [may_read(old, each) for each in ("user:ann", "token:prom")] == [True, False]


def test_default_that_is_chosen_later_restricts_them_all(old):
    upgrade(old)
    old.ok(SetDefaultPolicy("personal"))
    assert not may_read(old, "user:ann")
    assert old.ask(ListPolicies()).unconfirmed == []


def test_default_that_was_chosen_stays(old):
    old.do(SetPolicy("docs", read=("files:/docs",)), SetDefaultPolicy("docs"))
    upgrade(old)
    listed = old.ask(ListPolicies())
    assert (listed.default, listed.unconfirmed) == ("docs", [])
    assert not may_read(old, "user:ann")


def test_reused_name_does_not_get_the_former_default(old):
    upgrade(old)
    old.do(RemoveUser("ann"), PutUser("ann", "user"))
    assert not may_read(old, "user:ann")


def test_user_does_not_get_an_existing_room_of_its_name(old):
    old.do(PutUser("ops", "user", policies=("personal",)), chat.Create("ops"))
    upgrade(old)
    assert not may_read(old, "user:ops", "chat:ops")
    old.ok(ReleaseName("ops", inherit=True))
    assert may_read(old, "user:ops", "chat:ops")
