"""Commands that stop or delete something name the nodes that have not confirmed it."""

import json
from pathlib import Path

import psutil
import pytest

from raftos.client import contexts
from raftos.errors import RateLimited
from tests.cluster.harness.agents import client_of_token, isolated_agent, needs_root
from tests.cluster.services.instances import one_member
from tests.trees import write
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240), pytest.mark.usefixtures("project")]
WORKER = ["sh", "-c", "echo $$ $RAFTOS_VOLUME_DATA; exec sleep 999"]
SMALL = {"cpu": 100}


def start(client, name, node, **options):
    """Run a service on a node, and return its process and the path of its volume."""
    client.services.run(name, WORKER, where={"node": node}, needs=SMALL, drain_s=0, **options)
    words = []

    def has_printed():
        for each in client.services.instances(name, stale=False):
            words[:] = b"".join(piece.data for piece in client.tasks.logs(each.id)).decode().split()
        return bool(words)

    wait_until("an instance has started", has_printed, 60)
    return psutil.Process(int(words[0])), Path(words[-1])


def submit(client, node):
    """Start a task whose lease outlasts the test."""
    task = client.tasks.submit(WORKER, where={"node": node}, needs=SMALL, lost_after_s=600).id
    wait_until("the task runs", lambda: client.tasks.show(task).state == "running", 60)
    return task


def wait_for_state(client, node, state):
    wait_until(f"{node} is {state}", lambda: client.machines.show(node).state == state, 60)


def unconfirmed(result):
    assert result.exit_code == 0, result.output
    return {(each["kind"], each["name"], each["node"]) for each in json.loads(result.stdout)["unconfirmed"]}


def test_stop_succeeds_only_once_the_node_has_confirmed_it(cluster):
    cluster.wait_registered()
    member, other = cluster.followers()
    node = member.name
    with cluster.client() as client:
        worker, _ = start(client, "worker", node)
        lost_earlier, _ = start(client, "earlier", node, replace_after_s=1)
        singleton, _ = start(client, "single", node, singleton=True)
        start(client, "scaled", node)
        start(client, "elsewhere", other.name)
        start(client, "before", node)
        assert cluster.cli("service", "stop", "before", "--wait").exit_code == 0
        cluster.kill(member)
        wait_for_state(client, node, "down")
        wait_until("an instance is lost", lambda: client.services.show("earlier").previous, 60)

        for name, process in (("worker", worker), ("worker", worker), ("earlier", lost_earlier)):
            stopped = cluster.cli("service", "stop", name, "--wait")
            assert stopped.exit_code == 5
            assert f"{name} may still run on {node}" in stopped.stderr
            assert process.is_running()
        for name in ("elsewhere", "before", "single"):
            stopped = cluster.cli("service", "stop", name, "--wait")
            assert stopped.exit_code == 0, stopped.output
            assert "Warning" not in stopped.stderr
        assert not singleton.is_running()
        removed = cluster.cli("service", "rm", "single", "-o", "json")
        assert unconfirmed(removed) == set()
        assert removed.stderr == ""
        assert "of scaled may still run" in cluster.cli("service", "scale", "scaled", "0", "--wait").stderr
        assert "of worker may still run" in cluster.cli("node", "drain", node, "--wait").stderr

        cluster.start(member)
        wait_until(
            "it is confirmed", lambda: not cluster.cli("service", "stop", "worker", "--wait").exit_code
        )
        wait_until("the node has killed it", lambda: not worker.is_running())
        cluster.kill(member)
        wait_for_state(client, node, "down")
        assert cluster.cli("service", "stop", "worker", "--wait").exit_code == 0


def test_new_restricted_owner_learns_of_the_former_owners_instances(cluster, monkeypatch):
    cluster.wait_registered()
    member, other = cluster.followers()
    with cluster.client() as admin:
        processes = {
            "api": start(admin, "api", member.name)[0],
            "api-lost": start(admin, "api-lost", member.name, replace_after_s=1)[0],
        }
        start(admin, "hidden", member.name)
        admin.access.set_policy("api", write=["service:api", "tasks"])
        token = admin.access.create_token("user", name="deploy", policies=["api"])
        cluster.kill(member)
        wait_for_state(admin, member.name, "down")
        wait_until("an instance is lost", lambda: admin.services.show("api-lost").previous, 60)
        for name in processes:
            assert cluster.cli("service", "chown", name, f"token:{token.id}").exit_code == 0
    with cluster.environment():
        contexts.put("deploy", contexts.Context((other.endpoint,), token.token, "deploy"), use=False)
    for name, process in processes.items():
        stopped = cluster.cli("service", "stop", name, "--wait", "--context", "deploy")
        assert stopped.exit_code == 5, stopped.output
        assert process.is_running()
    with client_of_token(cluster, token.token) as client:
        assert {item.name for item in client.machines.unconfirmed()} == set(processes)

    def rejected():
        raise RateLimited("a check that fails proves nothing")

    monkeypatch.setattr("raftos.client.unconfirmed.ListLostInstances", rejected)
    assert cluster.cli("service", "stop", "api-lost", "--wait").exit_code == 5


def test_teardown_works_without_the_node_and_lists_what_remains(cluster):
    cluster.wait_registered()
    member, other = cluster.followers()
    node = member.name
    write({"flow.toml": f'[steps.a]\ncommand = "sleep 999"\nnode = "{node}"\ncpu = 0.1\nlost-after = "10m"'})
    with cluster.client() as client:
        process, path = start(client, "db", node, volumes=["data"])
        start(client, "late", node, volumes=["late"])
        start(client, "fine", other.name, volumes=["fine"])
        task = submit(client, node)
        start(client, "moved", node, volumes=["moved"], replace_after_s=1)
        client.services.update("moved", unset_labels=["node"])
        client.volumes.wait(client.volumes.export("moved", "/moved.tar"))
        flow = client.flows.submit("flow.toml").id
        wait_until("the step runs", lambda: client.flows.show(flow).steps[0].state == "running", 60)
        cluster.kill(member)
        wait_for_state(client, node, "down")

        assert unconfirmed(cluster.cli("service", "rm", "fine", "-o", "json")) == set()
        assert unconfirmed(cluster.cli("volume", "rm", "fine", "--yes", "-o", "json")) == set()
        removed = cluster.cli("service", "rm", "db", "-o", "jsonl")
        assert unconfirmed(removed) == {("instance", "db", node)}
        assert node in json.loads(removed.stderr)["warning"]
        assert process.is_running()
        deleted = cluster.cli("volume", "rm", "data", "--yes", "-o", "json")
        assert unconfirmed(deleted) == {("volume", "data", node)}
        assert f"task {task} may still run" in cluster.cli("task", "cancel", task).stderr
        assert f"{node} is down" in cluster.cli("flow", "cancel", flow).stderr
        assert cluster.cli("service", "stop", "late", "--wait").exit_code == 5
        replacement = ("volume", "import", "moved", "/moved.tar", "--replace", "--node", other.name)
        assert cluster.cli(*replacement).exit_code == 4  # The lost node on this host has the volume's path.
        imported = cluster.cli(*replacement, "--force")
        assert imported.exit_code == 0, imported.output
        assert "the volume moved" in imported.stderr

        removal = cluster.cli("node", "remove", node, "--yes", "--force")
        assert removal.exit_code == 0, removal.output
        assert "the volume data may remain" in removal.stderr
        assert "of db may still run" in removal.stderr
        assert path.exists()
        assert cluster.cli("service", "stop", "late", "--wait").exit_code == 0
        assert cluster.cli("service", "rm", "late").exit_code == 0
        deleted = cluster.cli("volume", "rm", "late", "--yes")
        assert deleted.exit_code == 0
        assert f"{node} is removed" in deleted.stderr
        assert "Deleted" not in deleted.stderr


@needs_root
@one_member
def test_purge_lists_what_remains_of_a_user(cluster, tmp_path):
    with isolated_agent(cluster, tmp_path / "agent") as agent, cluster.client() as admin:
        started = {}
        tokens = {}
        for name in ("ann", "bob"):
            admin.access.put_user(name, "user", password="long enough", policies=["personal"])
            tokens[name] = admin.access.login(name, "long enough").token
            with client_of_token(cluster, tokens[name]) as client:
                started[name] = start(client, f"{name}--db", "agent", volumes=["data"])
                submit(client, "agent")
        created = admin.access.create_token("user", policies=["unrestricted"], name="program")
        with client_of_token(cluster, created.token) as client:
            task = submit(client, "agent")

        purged = cluster.cli("user", "rm", "ann", "--purge", "--yes", "-o", "json")
        assert unconfirmed(purged) == set()
        assert json.loads(purged.stdout)["remaining"] == []
        process, path = started["ann"]
        assert not process.is_running()
        assert not path.exists()

        agent.kill()
        wait_for_state(admin, "agent", "down")
        with client_of_token(cluster, tokens["bob"]) as client:
            assert {item.owner for item in client.machines.unconfirmed()} == {"bob"}
        for _ in range(2):
            purged = cluster.cli("user", "rm", "bob", "--purge", "--yes", "-o", "json")
            assert {kind for kind, _, _ in unconfirmed(purged)} == {"instance", "task", "volume"}
            assert "agent is down" in purged.stderr
        process, path = started["bob"]
        assert process.is_running()
        assert path.exists()
        assert f"task {task} may still run" in cluster.cli("token", "revoke", created.id).stderr
