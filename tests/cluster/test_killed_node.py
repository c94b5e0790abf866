"""Membership, tasks, files and chat on real daemons, each through a SIGKILL of the leader."""

import os
from contextlib import contextmanager

import pytest

from tests.cluster.harness.contents import wait_clean
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(180)


@pytest.fixture
def client(shared):
    with shared.client(timeout_s=60) as connected:
        yield connected


@contextmanager
def leader_killed(cluster):
    leader = cluster.leader()
    cluster.kill(leader)
    try:
        yield leader
    finally:
        cluster.start(leader)


def test_each_task_has_one_accepted_attempt(shared, client):
    submission = client.tasks.submit(["sleep", "1"], count=9).id
    wait_until(
        "a task has started", lambda: {"running", "succeeded"} & {*client.tasks.show(submission).states}
    )
    with leader_killed(shared):
        assert client.tasks.wait(submission).states == {"succeeded": 9}
    for task in client.tasks.list(submission=submission):
        assert sum(attempt.accepted for attempt in client.tasks.show(task.id).attempts) == 1


def test_files_stay_readable_and_are_repaired(shared, client):
    before, during = os.urandom(500_000), os.urandom(500_000)
    client.files.put("/before", before)
    with leader_killed(shared) as killed:
        client.files.put("/during", during)
        assert client.files.cat("/before") == before
    wait_clean(shared, killed)
    with shared.client(killed) as restarted:
        assert restarted.files.cat("/during") == during


def test_chat_has_no_gap_or_duplicate(shared, client):
    client.chat.create("room")
    client.chat.send("room", "before")
    with leader_killed(shared) as killed:
        client.chat.send("room", "during")
    with shared.client(killed) as restarted:
        history = [(each.sequence, each.text) for each in restarted.chat.history("room")]
    assert history == [(1, "before"), (2, "during")]


def test_member_is_marked_down_and_returns(shared, client):
    def down():
        return [member.name for member in client.members.list() if member.state == "down"]

    with leader_killed(shared) as killed:
        wait_until("it is marked down", lambda: down() == [killed.name])
        assert shared.leader().name != killed.name
    wait_until("it is marked alive", lambda: not down())
    shared.settle()
