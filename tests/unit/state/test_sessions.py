"""Placement requirements, deadlines and the loss of a session's node."""

import msgspec
import pytest

from raftos.levels import LEVEL, SESSION_OPTIONS_SINCE, SESSIONS_SINCE
from raftos.state.domains.access import Origin, PutUser, RemoveUser
from raftos.state.domains.agents import Mark, Register
from raftos.state.domains.sessions import ExpireSession, ExtendSession, ListSessions, OpenSession, ShowSession
from raftos.state.domains.tasks import Assign, Assignment, Cancel, Ending, Finish, Show, task_of
from raftos.state.features import required_level
from tests.unit.enabling import enabled
from tests.unit.state.task_steps import rejection_code

USER = Origin("user:dev")


@pytest.fixture
def cluster(feeders):
    feeder = feeders()
    enabled(feeder.machine)
    feeder.ok(PutUser("dev", "admin"))
    feeder.ok(
        Register(
            term=1,
            id="a",
            name="n1",
            capacity={"cpu": 1000, "memory": 1 << 30},
            labels={"tmux": "yes"},
            level=LEVEL,
        )
    )
    yield feeder
    feeder.machine.check()


@pytest.fixture
def session(cluster):
    opened = cluster.ok(OpenSession(duration_ms=600_000, unenforced=True, origin=USER))["id"]
    cluster.ok(Assign(1, (Assignment("n1", (task_of(opened),), start=True),)))
    return opened


def test_node_without_kernel_limits_needs_unenforced(cluster):
    assert rejection_code(cluster, OpenSession()) == "conflict"
    cluster.ok(PutUser("dev", "user"))
    assert rejection_code(cluster, OpenSession(unenforced=True, origin=USER)) == "conflict", (
        "it is not isolated"
    )
    assert not cluster.ask(ListSessions(closed=True)).items


def test_secrets_and_access_need_their_level():
    assert required_level(OpenSession()) == SESSIONS_SINCE
    assert not {"secrets", "access"} & msgspec.to_builtins(OpenSession()).keys()
    for options in ({"secrets": {"KEY": "db/key"}}, {"access": "viewer"}):
        assert required_level(OpenSession(**options)) == SESSION_OPTIONS_SINCE


def test_extension_overtakes_a_proposed_expiry(cluster, session):
    cluster.now_ms += 601_000
    assert ExpireSession(session) in cluster.due()
    cluster.ok(ExtendSession(session, 60_000, USER))
    assert rejection_code(cluster, ExpireSession(session)) == "conflict"
    cluster.now_ms += 60_000
    assert cluster.ok(ExpireSession(session))["state"] == "closing"


def test_session_closes_five_minutes_after_its_node_went_down(cluster, session):
    cluster.ok(Mark(1, "n1", "down"))
    cluster.now_ms += 290_000
    assert ExpireSession(session) not in cluster.due()
    cluster.now_ms += 11_000
    assert ExpireSession(session) in cluster.due()
    assert cluster.ok(ExpireSession(session))["state"] == "closed"


def test_new_user_of_the_same_name_does_not_own_it(cluster, session):
    cluster.do(RemoveUser("dev"), PutUser("dev", "admin"))
    assert cluster.ask(ShowSession(session)).principal is None
    assert rejection_code(cluster, ExtendSession(session, 60_000, USER)) == "denied"


def test_admin_session_avoids_nodes_where_users_share_a_uid(cluster):
    def register(name, **labels):
        labels |= {"tmux": "yes", "enforces": "cpu,memory,pids"}
        capacity = {"cpu": 1000, "memory": 1 << 30}
        cluster.ok(Register(term=1, id=name, name=name, capacity=capacity, labels=labels, level=LEVEL))

    def needs_private_uids(**options):
        opened = cluster.ok(OpenSession(origin=USER, **options))["id"]
        return "private_uids" in cluster.ask(Show(opened)).where

    register("admins-only")
    assert not needs_private_uids()
    register("shared", isolated="yes")
    assert rejection_code(cluster, OpenSession(origin=USER)) == "conflict"
    assert not needs_private_uids(where={"node": "admins-only"})
    assert not needs_private_uids(unenforced=True)
    register("private", isolated="yes", private_uids="yes")
    assert needs_private_uids()


def test_closed_session_says_who_closed_it(cluster, session):
    cluster.ok(Cancel(session, by="the drain of n1"))
    cluster.ok(Finish((Ending("n1", task_of(session), 1, 143),)))
    assert cluster.ask(ShowSession(session)).reason == "it was closed by the drain of n1"
