"""`raftos service` on members without agents."""

import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from raftos.state.domains.agents import Agent
from raftos.state.domains.services import lost
from raftos.state.domains.tasks import Task
from raftos.state.domains.tasks.queries import ended_without_report


def test_variable_values_are_never_printed(raftos, cluster):
    assert raftos("service", "run", "web", "--env", "LOG=hunter1", "--", "true").exit_code == 0
    assert raftos("service", "update", "web", "--env", "LOG=hunter2").exit_code == 0
    for verb in ("show", "history", "export"):
        printed = raftos("service", verb, "web").stdout
        assert "LOG" in printed
        assert "hunter" not in printed
    assert raftos("apply", "-f", "-", stdin=printed.encode()).stdout == "service.web: unchanged\n"


@pytest.mark.parametrize(
    ("exit_code", "reason", "expected"),
    [
        (None, "n2 could not be reached", 5),
        (None, "cancelled by force", 5),
        (137, "cancelled by force", 0),
        (1, "the database could not be reached", 0),
        (None, "its node shut down", 0),
        (None, "its service no longer needs it", 0),
    ],
)
def test_stop_fails_only_for_an_end_that_the_node_did_not_report(
    raftos, cluster, monkeypatch, exit_code, reason, expected
):
    node = Agent("a1", "id", "", "", "down", False, 1, {}, {})
    task = Task("999", "cancelled", "a1", 1, exit_code, reason, 2, "true", "service", "web")

    async def nodes(_core):
        return {"a1": node}

    def with_stored_task(_db, number):
        with closing(sqlite3.connect(":memory:")) as copy:
            copy.execute("CREATE TABLE tallies (name, value)")
            copy.execute("CREATE TABLE tasks (id, exit_code, reason)")
            copy.execute("INSERT INTO tasks VALUES (?, ?, ?)", (number, exit_code, reason))
            return ended_without_report(copy, number)

    monkeypatch.setattr(lost.queries, "ended_without_report", with_stored_task)
    monkeypatch.setattr("raftos.client.unconfirmed._nodes", nodes)
    monkeypatch.setattr(lost, "_nodes", lambda _: [node])
    monkeypatch.setattr(lost, "_instances", lambda _, state: [task] if state == task.state else [])
    monkeypatch.setattr(lost.queries, "show", lambda *_: SimpleNamespace(has_service_lease=False))
    raftos("service", "run", "web", "--", "true")
    assert raftos("service", "stop", "web", "--wait").exit_code == expected
