"""The administrator and the owner of sessions on an isolated agent, and their terminals."""

import re

import pytest

from tests.cluster.harness.agents import client_of_token, isolated_agent, new_token
from tests.deploy.tools import program


@pytest.fixture(scope="module")
def admin(shared, tmp_path_factory):
    program("tmux", "tmux")
    # Tests find a session's processes by uid, so these uids differ from those of other test clusters.
    variables = {"RAFTOS_TASK_MAX_PROCESSES": "40", "RAFTOS_TASK_UID_BASE": "2000500000"}
    with (
        isolated_agent(shared, tmp_path_factory.mktemp("agent"), **variables),
        shared.client(timeout_s=30) as client,
    ):
        if client.machines.show("agent").labels["enforces"] != "cpu,memory,pids":
            pytest.skip("needs writable cgroup controllers")
        yield client


@pytest.fixture
def token(shared):
    return new_token(shared, "owner")


@pytest.fixture
def owner(shared, admin, token):
    with client_of_token(shared, token) as client:
        yield client
    for session in admin.sessions.list():
        admin.sessions.close(session.id)


def expect(terminal, pattern):
    screen = b""
    while not (found := re.search(pattern, screen)):
        data = terminal.read(timeout_s=30)
        assert data, screen
        screen += data
    return found
