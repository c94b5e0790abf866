"""Clusters and nodes that are older than the previous release."""

import json

import pytest

from raftos import Client
from raftos.levels import LEVEL, MIN_LEVEL
from tests.compat.releases import CURRENT, PREVIOUS, RELEASED, build
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]

HOLD = {"RAFTOS_HOLD_LEVEL": "true"}
BELOW_FLOOR = RELEASED[-2]


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTOS_HOME", str(tmp_path / "home"))
    yield tmp_path / "home"
    CURRENT.cli("dev", "stop", home=tmp_path / "home", check=False)


def launch(installation, number, home, **options):
    """Start a member that may not become ready."""
    installation.cli("dev", "restart", number, "--timeout", "3", home=home, check=False, **options)


def log_of(home, number):
    return "".join(file.read_text() for file in (home / f"dev/data/n{number}").glob("*.log"))


def has_one_hash(client):
    nodes = client.status().nodes
    return all(node.state == "alive" and node.state_hash == nodes[0].state_hash for node in nodes)


def test_killed_cluster_serves_despite_a_hold_and_a_dead_host(tmp_path, home):
    old = build("d40797c", tmp_path / "release")
    old.cli("dev", "start", "--detach", home=home)
    old.cli("fs", "put", "-", "/note", home=home, stdin=b"kept")
    old.cli("dev", "kill", 3, home=home)
    old.cli("kv", "put", "late", "acknowledged", home=home)
    for number in (1, 2):
        old.cli("dev", "kill", number, home=home)

    for number in (1, 2):
        launch(CURRENT, number, home, variables=HOLD)
    with Client(timeout_s=60) as client:
        assert client.kv.get("late").value == b"acknowledged"
        assert client.files.cat("/note") == b"kept"
        client.kv.put("new", "written")
        assert client.status().level == MIN_LEVEL

        launch(old, 3, home)
        wait_until("the old member is refused", lambda: "stop all members" in log_of(home, 1))
        assert not has_one_hash(client)

        CURRENT.cli("dev", "restart", 3, home=home)
        wait_until("all members have one state", lambda: has_one_hash(client))
        assert client.members.enable_level().enabled == LEVEL
        wait_until("no alarm is raised", lambda: not client.status().alarms)


def test_member_that_skips_a_release_names_the_upgrade_step(tmp_path, home):
    old = build(BELOW_FLOOR, tmp_path / "release")
    old.cli("dev", "start", "--detach", home=home)
    launch(CURRENT, 3, home)
    for options in ((), ("--endpoint", "n3")):
        assert b"stop all members" in CURRENT.run("raftos", "status", *options, home=home).stderr


def test_upgraded_follower_enables_the_floor_of_a_held_cluster(tmp_path, home):
    older = build(BELOW_FLOOR, tmp_path / "older")
    previous = build(PREVIOUS, tmp_path / "previous")
    older.cli("dev", "start", "--detach", home=home)
    older.cli("kv", "put", "key", "value", home=home)
    older.cli("dev", "stop", home=home)
    previous.cli("dev", "start", "--detach", home=home, variables=HOLD)
    with Client() as client:
        follower = next(node for node in client.status().nodes if node.role == "follower")

    CURRENT.cli("dev", "restart", follower.name[1:], home=home, variables=HOLD)
    assert CURRENT.cli("kv", "get", "key", "--endpoint", follower.endpoint, home=home) == "value\n"
    with Client() as client:
        assert client.status().level == MIN_LEVEL


def test_old_supervisor_keeps_its_service_and_gets_no_new_task(tmp_path, home):
    def outdated():
        status = json.loads(CURRENT.cli("status", "-o", "json", home=home))
        return [each["node"] for each in status["warnings"] if each["alarm"] == "OUTDATED_NODE"]

    old = build(BELOW_FLOOR, tmp_path / "release")
    old.cli("dev", "start", "--detach", "--nodes", "1", home=home)
    old.cli("service", "run", "api", "--wait", "--cpu", "0.1", "--", "sleep", "600", home=home)
    with Client(timeout_s=60) as client:
        [before] = client.tasks.list(state="running")
        CURRENT.cli("dev", "restart", 1, home=home)
        wait_until("the status names the node", lambda: outdated() == ["n1"])
        task = client.tasks.submit(["true"], needs={"cpu": 100}).id
        reason = f"feature level {MIN_LEVEL}; upgrade n1"
        wait_until("the task says why it waits", lambda: reason in (client.tasks.show(task).waits_for or ""))
        [after] = client.tasks.list(state="running")
        assert (after.id, after.attempt) == (before.id, before.attempt)

        CURRENT.cli("service", "stop", "api", "--wait", home=home)
        assert client.tasks.wait(task, timeout_s=60).state == "succeeded"
        assert outdated() == []
