"""Upgrades, restarts and reinstalls a Helm release, starting from 0.3.0, whose homes must be copied."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tests.deploy.kubernetes import Kubernetes
from tests.deploy.manual import (
    AGENTS_READY,
    DIAGNOSIS,
    FULL_STOP,
    READY,
    REGISTRY,
    SMALL,
    follow,
    nodes,
    uninstall_arguments,
    writing,
)

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]
SECRET = "kubectl get secret raftos -o jsonpath={.data.secret}"
ON_EACH_NODE = """for node in m1 m2 m3; do raftos task submit --wait --label node=$node -- sh -c '{}'; done"""
INSTALL_RELEASED = f"""
kubectl create namespace raftos && kubectl config set-context --current --namespace raftos
kubectl create secret generic raftos --from-literal=secret=$(openssl rand -hex 32)
helm install raftos ./released/0.3.0 --set image={REGISTRY}:0.3.0,agents=true,{SMALL}
{READY}
kubectl create secret generic raftos-agent --from-literal=token="$(raftos token create --role agent --ttl 1d)"
{AGENTS_READY}
"""


@pytest.fixture(scope="module")
def machines(
    tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[Kubernetes]:
    kept = request.config.cache.mkdir("debian")
    with nodes(tmp_path_factory.mktemp("upgrade"), kept, releases=["0.3.0"]) as made:
        yield made
        print(made.tried(DIAGNOSIS).stdout)


@pytest.fixture(scope="module")
def cluster(machines: Kubernetes) -> Kubernetes:
    """A release with a file in a home on each node, upgraded with all members stopped."""
    follow(machines, None, INSTALL_RELEASED)
    follow(machines, None, ON_EACH_NODE.format("echo $RAFTOS_TASK_NODE > $HOME/kept"))
    secret = machines.run(SECRET)
    follow(machines, "cp -a --remove-destination /var/tmp/.")
    follow(machines, FULL_STOP, f"{READY}\n{AGENTS_READY}")
    assert machines.run(SECRET) == secret
    return machines


def check_homes(cluster: Kubernetes) -> None:
    script = ON_EACH_NODE.format("touch $HOME/kept /var/tmp/any && cat $HOME/kept")
    assert follow(cluster, None, script).split() == cluster.machines


def test_upgrade_keeps_homes(cluster: Kubernetes) -> None:
    found = json.loads(follow(cluster, None, "raftos status -o json"))
    assert {node["version"] for node in found["nodes"]} == {"0.13.0"}
    check_homes(cluster)


def test_restarts_lose_no_write_task_or_home(cluster: Kubernetes) -> None:
    """The leader's pod is deleted and the agents are restarted, while a task runs on each of them."""
    # Each task ends a few seconds after its agent has stopped being ready.
    script = "while test -e /var/lib/raftos/agent-ready; do sleep 0.2; done; sleep 3"
    submit = f"raftos task submit -o name --label node={{}} -- sh -c '{script}'"
    tasks = [follow(cluster, None, submit.format(node)).strip() for node in cluster.machines]
    leader = json.loads(follow(cluster, None, "raftos status -o json"))["leader"]
    with writing(cluster):
        cluster.run(f"kubectl delete pod {leader}\n{READY}")
        cluster.run(f"kubectl rollout restart daemonset raftos-agent\n{AGENTS_READY}")
    for task in tasks:
        shown = json.loads(follow(cluster, None, f"raftos task show {task} -o json"))
        assert shown["state"] == "succeeded"
        assert shown["attempt"] == 1
    check_homes(cluster)


def test_reinstall_without_lookup_keeps_the_secret_and_enrolls_the_agents(cluster: Kubernetes) -> None:
    """The manifests are rendered without a cluster, as by Argo CD. The agents' credentials are obsolete."""
    secret = cluster.run(SECRET)
    cluster.run(f"helm {uninstall_arguments()}\nkubectl delete secret raftos-agent")
    install = f"raftos deploy/helm/raftos --set image.repository={REGISTRY},agents=true"

    cluster.run("kubectl get secret raftos -o json > copy.json\nkubectl delete secret raftos", cluster.folder)
    done = cluster.tried(f"helm install {install}", cluster.folder)
    assert "the Secret raftos is missing" in done.stderr
    assert cluster.tried(SECRET).returncode != 0
    cluster.run(
        "kubectl create -f copy.json\nkubectl delete job --all\nkubectl delete pvc --all", cluster.folder
    )

    apply = f"helm template {install} | kubectl apply -f -"
    follow(
        cluster, None, f"{apply}\n{READY}\n{AGENTS_READY}\nkubectl wait --for=condition=Complete job --all"
    )
    tokens = "kubectl get secret raftos-agent-token -o jsonpath={.data}"
    token = cluster.run(tokens)
    follow(
        cluster,
        None,
        f"kubectl delete job --all\n{apply}\nkubectl wait --for=condition=Complete job --all --timeout=120s",
    )
    assert cluster.run(SECRET) == secret
    assert cluster.run(tokens) == token
    assert follow(cluster, None, ON_EACH_NODE.format("echo $RAFTOS_TASK_NODE")).split() == cluster.machines
