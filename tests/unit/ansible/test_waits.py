"""The wait before a member stops."""

import itertools
import os
from contextlib import redirect_stdout
from types import SimpleNamespace

import pytest

from deploy.ansible.plugins.module_utils import system
from deploy.ansible.plugins.module_utils.health import members_pending
from deploy.ansible.plugins.module_utils.model import Failure


@pytest.fixture(autouse=True)
def virtual_clock(monkeypatch):
    pauses = []
    monkeypatch.setattr(system, "time", SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses)))


def status(kind=None, message=None, role="follower"):
    node = {"name": "db2", "role": role, "state": "alive", "applied_index": 1}
    blockers = [{"kind": kind, "node": "db2", "message": message}] if kind else []
    return {"leader": "db1", "nodes": [node], "blockers": blockers}


def wait(statuses):
    system.wait_for("health", lambda: members_pending(next(statuses), ["db2"]), timeout_s=10)


def test_wait_outlasts_its_timeout_while_replicas_arrive():
    copying = [status("replicas", f"{left} left") for left in range(100, 0, -1)]
    statuses = iter([*copying, status()])
    wait(statuses)
    assert list(statuses) == []


@pytest.mark.parametrize(
    ("statuses", "cause"),
    [
        ([status("member", f"{lag} entries left") for lag in range(2000, 2100)], "db2: .* entries left"),
        ([None, status("link", "not connected")] * 50, "waiting for health"),
        ([status(role="learner")] * 100, "db2 is not a live voter"),
    ],
)
def test_wait_fails_without_progress(statuses, cause):
    with pytest.raises(Failure, match=cause):
        wait(iter(statuses))


def test_wait_of_an_interrupted_run_never_succeeds():
    reader, writer = os.pipe()
    os.close(reader)
    with (
        os.fdopen(writer, "w") as output,
        redirect_stdout(output),
        pytest.raises(Failure, match="interrupted"),
    ):
        wait(itertools.repeat(status()))
