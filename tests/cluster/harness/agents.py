"""Isolated agents and additional users for a test cluster."""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager, suppress

import psutil
import pytest

from raftos.client import Client
from raftos.config import load_agent, task_directories
from raftos.host.home import Home
from tests.waiting import wait_until

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can run tasks as other users")


@contextmanager
def isolated_agent(cluster, folder, name="agent", wrapper=(), **variables):
    """An agent as `raftos start --agent` sets it up, behind the command `wrapper`. Yields its process."""
    endpoint = cluster.members[0].endpoint
    arguments = ("--endpoint", endpoint, "--data-dir", str(folder), "--name", name)
    prepared = cluster.cli("start", "--agent", "--prepare", *arguments)
    assert prepared.exit_code == 0, prepared.output
    config = folder / "member.json"
    with (folder / "agent.log").open("ab") as log:
        process = subprocess.Popen(
            [*wrapper, sys.executable, "-m", "raftos", "--config", config],
            env=os.environ | variables,
            stdout=log,
            stderr=log,
        )
    process.variables = os.environ | variables

    def is_registered():
        answer = cluster.ask(cluster.members[0], f"/v1/agents/get?name={name}")
        return answer is not None and answer.status == 200 and "address" in answer.json

    try:
        wait_until("the agent has registered", is_registered)
        yield process
    finally:
        process.terminate()
        process.wait(30)
        if (supervisor := Home(folder).supervisor()) is not None:
            with suppress(psutil.NoSuchProcess):
                supervisor.terminate()
        for left in task_directories(load_agent(config)):
            shutil.rmtree(left, ignore_errors=True)


def client_of_token(cluster, token):
    return Client([member.endpoint for member in cluster.members], token=token, timeout_s=30)


def new_token(cluster, name, role="user", policy="unrestricted"):
    options = ("--policy", policy) if role in {"viewer", "user"} else ()
    created = cluster.cli("token", "create", "--name", name, "--role", role, *options)
    assert created.exit_code == 0, created.output
    return created.stdout.split()[0]
