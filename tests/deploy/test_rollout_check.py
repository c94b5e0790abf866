"""The rule by which the chart rejects a change. Each digit is a pod."""

import runpy
import socket

import pytest

from tests.deploy.manifests import DEPLOY

PROGRAM = runpy.run_path(DEPLOY / "helm/raftos/files/prepare.py")


@pytest.mark.parametrize(
    ("voters", "down", "dropped", "restarted", "risk"),
    [
        ("012", "", "", "012", ""),
        ("012", "0", "", "012", "restarting 2"),
        ("012", "1", "", "12", "restarting 2"),
        ("012", "2", "", "012", ""),
        ("12", "0", "", "012", "restarting 2"),  # 0 is rejoining.
        ("01234", "0", "", "01234", ""),
        ("01234", "03", "", "01234", "restarting 4"),
        ("012", "", "12", "0", "stopping 1, 2"),
        ("012", "", "2", "01", "restarting 1"),
        ("01234", "", "34", "", ""),
        ("01234", "0", "34", "", "stopping 3, 4"),
        ("0", "", "12", "0", ""),
        ("01", "", "", "01", ""),
    ],
)
def test_change_that_ends_the_quorum_is_rejected(voters, down, dropped, restarted, risk):
    quorum_risk = PROGRAM["quorum_risk"]
    assert quorum_risk(set(voters), set(down), set(dropped), list(restarted)).partition(" would")[0] == risk


@pytest.mark.parametrize("is_serving", [False, True])
def test_node_that_is_not_ready_is_not_taken_for_a_lost_quorum(is_serving):
    conditions = [
        {"type": "Ready", "status": "False"},
        {"type": "ContainersReady", "status": "True"},
    ]
    with socket.socket() as member:
        member.bind(("127.0.0.1", 0))
        if is_serving:
            member.listen()
        spec = {"containers": [{"ports": [{"name": "api", "containerPort": member.getsockname()[1]}]}]}
        pod = {"spec": spec, "status": {"conditions": conditions, "podIP": "127.0.0.1"}}
        assert PROGRAM["is_ready"](pod) is is_serving
        conditions[1]["status"] = "False"
        assert not PROGRAM["is_ready"](pod)
