"""The wait before a member stops."""

import contextvars
import itertools
import json
import os
from contextlib import redirect_stdout
from subprocess import CompletedProcess
from types import SimpleNamespace

import pytest

from deploy.ansible.plugins.module_utils import cluster_lock, system
from deploy.ansible.plugins.module_utils.health import members_pending
from deploy.ansible.plugins.module_utils.model import Failure


@pytest.fixture(autouse=True)
def virtual_clock(monkeypatch):
    pauses = []
    clock = SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses))
    monkeypatch.setattr(system, "time", clock)
    monkeypatch.setattr(cluster_lock, "time", clock)
    return clock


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


def test_long_wait_returns_to_the_controller_once():
    def step(shown_goals):
        system.SHOWN_GOALS.set(shown_goals)
        system.wait_for("health", lambda: system.Pending("db2 is down"), timeout_s=600)

    with pytest.raises(system.Waiting, match="db2 is down"):
        contextvars.copy_context().run(step, [])
    with pytest.raises(Failure, match="no progress for 600 s"):
        contextvars.copy_context().run(step, ["health"])


@pytest.fixture
def lock(monkeypatch):
    """Record the `raftos lock` commands. They succeed unless `exit_codes` has them."""
    lock = SimpleNamespace(commands=[], exit_codes={"show": 3})

    def call(_lock, command, *_arguments, check):
        lock.commands.append(command)
        reply = json.dumps({"token": 7, "owner": "root@db3"})
        return CompletedProcess([], lock.exit_codes.get(command, 0), reply, "the cause")

    monkeypatch.setattr(cluster_lock, "call", call)
    return lock


def test_health_is_checked_again_under_the_lock(lock):
    health = iter([None, system.Pending("db2 is down"), None, None])
    assert cluster_lock.acquire(10, probe=lambda: next(health)).lock_token == 7
    assert lock.commands == ["acquire", "release", "acquire"]


@pytest.mark.parametrize("health", [None, system.Pending("db3 is down")])
def test_waiting_for_the_holder_is_no_timeout(lock, health):
    lock.exit_codes = {"acquire": 4}
    with pytest.raises(system.Waiting, match="root@db3"):
        cluster_lock.acquire(0, probe=lambda: health)


def test_unhealthy_cluster_times_out_without_taking_the_lock(lock):
    with pytest.raises(Failure, match="db3 is down"):
        cluster_lock.acquire(10, probe=lambda: system.Pending("db3 is down"))
    assert "acquire" not in lock.commands


def test_cluster_that_rejects_writes_can_be_repaired(lock):
    lock.exit_codes["acquire"] = 1
    grant = cluster_lock.acquire(10)
    assert grant.lock_token is None
    assert "the cause" in grant.warnings[0]


@pytest.mark.parametrize(
    ("error", "commands"), [(Failure, ["renew", "release"]), (system.Waiting, ["renew"])]
)
def test_lost_lock_aborts_nothing_and_a_continuing_step_keeps_it(lock, virtual_clock, error, commands):
    lock.exit_codes = {"renew": 4, "release": 4}

    def step():
        with cluster_lock.holding(7) as renew:
            virtual_clock.sleep(60)
            renew()
            raise error("from the step")

    with pytest.raises(error, match="from the step"):
        step()
    assert lock.commands == commands
