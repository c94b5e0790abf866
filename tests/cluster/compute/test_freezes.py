"""Task leases while the leader is frozen (SIGSTOP) at random moments."""

import random
import time

import pytest

from tests.cluster.harness.growing import Growing
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

FREEZES = 30
SMALL = {"needs": {"cpu": 100}, "losses": 100}


def running(client):
    """The node and attempt of each running task, by id."""
    shown = [client.tasks.show(task.id) for task in client.tasks.list(state="running")]
    return {task.id: (task.node, task.attempt) for task in shown if task.state == "running"}


def start_movable_task(client, nodes, node, heartbeats):
    """Start a task on `node` that may move elsewhere. It ignores SIGTERM, so it uses its whole lease."""
    beat = f"echo $RAFTOS_TASK_ATTEMPT >>{heartbeats}"
    script = f"trap '' TERM; while [ -e {heartbeats}.run ]; do {beat}; sleep 0.05; done"
    heartbeats.with_suffix(".run").touch()
    for other in nodes - {node}:
        client.machines.drain(other)
    task = client.tasks.submit(["sh", "-c", script], **SMALL).id
    wait_until("the movable task runs", heartbeats.exists)
    for other in nodes - {node}:
        client.machines.undrain(other)
    return task


def attempts_in(heartbeats):
    return [int(line) for line in heartbeats.read_bytes().split()]


def freeze_leader(cluster, nodes, heartbeats):
    """Freeze the leader until its task has moved; check all other nodes' tasks."""
    leader = cluster.leader()
    with cluster.client(*cluster.followers(), timeout_s=30) as client:
        wait_until("each node runs its task", lambda: len(running(client)) == len(nodes))
        healthy = {task: place for task, place in running(client).items() if place[0] != leader.name}
        movable = start_movable_task(client, nodes, leader.name, heartbeats)
        time.sleep(random.uniform(0, 1.5))
        cluster.pause(leader)
        wait_until("the frozen node's task has moved", lambda: len(set(attempts_in(heartbeats))) > 1)
        cluster.resume(leader)
        wait_until("the node is back", lambda: client.machines.show(leader.name).state == "alive")
        heartbeats.with_suffix(".run").unlink()
        client.tasks.wait(movable)
        assert healthy.items() <= running(client).items(), "a healthy node lost an attempt"
        assert attempts_in(heartbeats) == sorted(attempts_in(heartbeats)), "two attempts overlapped"


def test_frozen_leader_costs_healthy_nodes_no_attempt(cluster, tmp_path):
    Growing(cluster).json("dev", "add", "--agent")
    with cluster.client() as client:
        wait_until("all nodes have registered", lambda: len(client.machines.list()) == 4)
        nodes = {machine.name for machine in client.machines.list()}
        for node in nodes:
            client.tasks.submit(["sleep", "900"], where={"node": node}, **SMALL)
    try:
        for number in range(FREEZES):
            freeze_leader(cluster, nodes, tmp_path / f"heartbeats-{number}")
    finally:
        cluster.cli("dev", "stop")


def test_silent_node_is_marked_down_after_about_five_seconds(cluster):
    victim = cluster.followers()[0]
    with cluster.client(cluster.leader()) as client:
        client.tasks.submit(["sleep", "60"], where={"node": victim.name})
        wait_until("the task runs", lambda: running(client))
        cluster.pause(victim)
        began_s = time.monotonic()
        wait_until("the node is down", lambda: client.machines.show(victim.name).state == "down", limit_s=7)
        assert time.monotonic() - began_s > 3
