"""Each wait in the manual occurs, and is reported as blocked only if the manual says so."""

import re

import pytest

from raftos.scheduler import placement
from raftos.state.domains.access import SetPolicy
from raftos.state.domains.sessions import OpenSession
from raftos.state.domains.tasks import Cancel, ListSubmissions, Retry, waits
from tests.unit.scheduler.team import ANN, end, firm, start, started
from tools.markdown import ROOT


def behind_others(team):
    start(team, firm(4))
    return team.submit("ann")


def behind_a_reservation(team):
    start(team, firm(1))
    team.submit("ann", firm(4))
    team.cluster.now_ms += placement.RESERVE_AFTER_MS
    return team.submit("ann")


def after_another(team):
    return team.submit("ann", after=(team.submit("ann"),))


def in_backoff(team):
    task = start(team, firm(retries=1))
    end(team.cluster, task, exit_code=1)
    return task


def after_a_failure_beside_a_busy_node(team):
    start(team, firm(4))
    team.node("a2")
    task = in_backoff(team)
    team.cluster.now_ms += 2_000
    return task


def in_a_retried_group(team):
    group = start(team, firm(), count=2, together=2)
    end(team.cluster, f"{group}.1", exit_code=1)
    team.cluster.ok(Retry(group))
    return f"{group}.1"


def at_the_limit(team):
    team.limit(cpu=1000)
    start(team, firm())
    return team.submit("ann")


def beside_a_session(team):
    team.limit(cpu=1000)
    team.cluster.ok(OpenSession(unenforced=True, origin=ANN))
    team.settle()
    return team.submit("ann")


def over_the_limit(team):
    task = team.submit("ann", firm(2))
    team.limit(cpu=1000)
    return task


def without_the_grant(team):
    task = team.submit("ann")
    team.cluster.ok(SetPolicy("lab"))
    return task


def too_large(team):
    return team.submit("ann", firm(64))


SCENARIOS = [
    behind_others,
    behind_a_reservation,
    after_another,
    in_backoff,
    after_a_failure_beside_a_busy_node,
    in_a_retried_group,
    at_the_limit,
    beside_a_session,
    over_the_limit,
    without_the_grant,
    too_large,
]
ROWS = re.findall(
    r"^\| `+\.*(.+?) ?`+ \| .* \| (yes|no) \|$", (ROOT / "docs/scheduler.md").read_text(), re.MULTILINE
)


@pytest.mark.parametrize(("scenario", "row"), list(zip(SCENARIOS, ROWS, strict=True)))
def test_documented_wait(team, cluster, scenario, row):
    text, blocked = row
    team.node("a1", labels=["tmux"], memory=8 << 30)
    task = scenario(team)
    cluster.round()
    waits_for = team.waits_for(task)
    assert re.sub(r"\d+", "N", text) in re.sub(r"\d+", "N", waits_for)
    assert waits.is_blocked(waits_for) == (blocked == "yes")
    assert bool(cluster.ask(ListSubmissions()).items[0].blocked) == (blocked == "yes")


def test_label_cannot_pass_for_another_wait(team):
    team.node()
    task = team.submit("ann", firm(where={"goal": "free capacity to succeed"}))
    assert waits.is_blocked(team.waits_for(task))


def test_only_the_dependant_is_listed_as_skipped(team, cluster):
    first = team.submit("ann")
    second = team.submit("ann", after=(first,))
    cluster.ok(Cancel(first))
    assert not started(cluster)
    assert [row.id for row in cluster.ask(ListSubmissions()).items if row.skipped] == [second]
