"""CLI commands through every member, also with a dead endpoint listed first.

The result must not depend on which member serves the command.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.cluster.harness.daemons import Cluster

Run = Callable[..., str]


@pytest.fixture(scope="module")
def nobody() -> Iterator[str]:
    """An endpoint that refuses connections: its port is bound but not listening."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{held.getsockname()[1]}"


@pytest.fixture(params=["n1", "n2", "n3", "nobody, n1", "nobody, n2", "nobody, n3"])
def run(request: pytest.FixtureRequest, shared: Cluster, nobody: str) -> Run:
    """A function that runs a CLI command on this case's endpoints, asserts success and returns stdout."""
    known = {member.name: member.endpoint for member in shared.members} | {"nobody": nobody}
    options = [word for name in request.param.split(", ") for word in ("--endpoint", known[name])]

    def run(*arguments: str, stdin: bytes | None = None) -> str:
        done = shared.cli(*arguments, *options, stdin=stdin)
        assert done.exit_code == 0, (arguments, options, done.stderr)
        return done.stdout

    return run


def as_json(output: str) -> Any:
    return json.loads(output)


def test_keys_are_written_read_listed_and_deleted(run: Run) -> None:
    first = as_json(run("kv", "put", "test/a", "1", "-o", "json"))
    assert first["version"] == 1
    assert run("kv", "get", "test/a") == "1\n"
    assert run("kv", "get", "test/a", "--stale") == "1\n", "what was read once is there"
    run("kv", "txn", "--if-version", "test/a=1", "--put", "test/b=2", "--put", "test/c=3")
    assert run("kv", "ls", "test/", "--keys-only") == "test/a\ntest/b\ntest/c\n"
    document = {"compare": [{"key": "test/b", "version": 1}], "writes": [{"op": "delete", "key": "test/b"}]}
    run("kv", "txn", "-", stdin=json.dumps(document).encode())
    run("kv", "del", "test/a")
    assert as_json(run("kv", "del", "--prefix", "test/", "-o", "json")) == {"deleted": 1}
    assert run("kv", "ls", "test/", "--keys-only") == ""


def test_status_and_node_commands_list_all_members(run: Run, shared: Cluster) -> None:
    leader = shared.leader()
    status = as_json(run("status", "-o", "json"))
    assert status["leader"] == leader.name
    assert [node["name"] for node in status["nodes"]] == ["n1", "n2", "n3"]
    assert {node["state"] for node in status["nodes"]} == {"alive"}
    assert [node["role"] for node in status["nodes"]].count("leader") == 1
    assert "n1" in run("status")
    listed = as_json(run("node", "ls", "-o", "json"))["nodes"]
    assert [node["id"] for node in listed] == [node["id"] for node in status["nodes"]]
    for member in shared.members:
        shown = as_json(run("node", "show", member.name, "-o", "json"))
        assert shown["id"] == member.id
        assert shown["endpoint"] == member.endpoint


def test_leader_is_shown_and_transferred(run: Run, shared: Cluster) -> None:
    leader = shared.leader()
    assert as_json(run("leader", "show", "-o", "json"))["endpoint"] == leader.endpoint
    successor = next(member for member in shared.members if member is not leader)
    assert run("leader", "transfer", successor.name) == f"{successor.name}\n"
    assert shared.leader() is successor
    assert run("leader", "show") == f"{successor.name}\n"
    assert run("leader", "transfer") != f"{successor.name}\n"
    assert run("leader", "transfer", successor.name) == f"{successor.name}\n"


def test_local_commands_accept_endpoint_options(run: Run, shared: Cluster) -> None:
    assert run("token", "show") == f"{shared.dev.context().token}\n"
    assert as_json(run("version", "-o", "json"))["version"]
