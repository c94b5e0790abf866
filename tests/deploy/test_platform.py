"""What platform teams do to a Helm release, in a namespace that enforces the Pod Security level `baseline`.

It starts with the chart and image of the last release. A client writes keys and files throughout.
"""

import json

import pytest

from tests.deploy.containers import LAST_RELEASE
from tests.deploy.manual import (
    AGENTS_READY,
    ALIAS,
    DIAGNOSIS,
    READY,
    REGISTRY,
    documented_block,
    follow,
    nodes,
    writing,
)

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]
UPGRADE = "helm upgrade raftos deploy/helm/raftos --reuse-values --wait --timeout 10m"
RELEASED_OPTIONS = f"--wait --timeout 10m --set image.repository={REGISTRY},shareMachines=true"
INSTALL_RELEASED = f"""
kubectl create namespace raftos && kubectl config set-context --current --namespace raftos
kubectl label namespace raftos pod-security.kubernetes.io/enforce=baseline
helm install raftos ./released/{LAST_RELEASE} {RELEASED_OPTIONS}
"""
MAY_STOP = f"{ALIAS}\nraftos status --check-members"
THREE = ["raftos-0", "raftos-1", "raftos-2"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, request):
    kept = request.config.cache.mkdir("debian")
    with nodes(tmp_path_factory.mktemp("platform"), kept, releases=[LAST_RELEASE]) as made:
        follow(made, None, INSTALL_RELEASED)
        yield made
        print(made.tried(DIAGNOSIS).stdout)


def members(cluster):
    found = json.loads(follow(cluster, None, "raftos status -o json"))["nodes"]
    return {each["name"]: each for each in found if each["role"] not in {"agent", "none"}}


def revision(cluster):
    return json.loads(cluster.run("helm status raftos -o json"))["version"]


def node_of(cluster, pod):
    return cluster.run(f"kubectl get pod {pod} -o jsonpath={{.spec.nodeName}}")


def member_apart_from_the_writers(cluster):
    return next(pod for pod in reversed(THREE) if node_of(cluster, pod) != node_of(cluster, "writers"))


def test_upgrade_from_the_last_release(cluster):
    assert [each["version"] for each in members(cluster).values()] == [LAST_RELEASE] * 3
    with writing(cluster, "--mixed", "upgrade"):
        follow(cluster, "safeRollout.enabled=true --set", READY)
    assert [each["version"] for each in members(cluster).values()] == ["0.13.0"] * 3


def test_rollback_from_five_to_three_then_drain(cluster):
    three = revision(cluster)
    with writing(cluster, "--mixed", "rollback"):
        follow(cluster, None, f"{UPGRADE} --set replicas=5")
        cluster.wait(MAY_STOP, 240)
        assert len(members(cluster)) == 5
        cluster.run(f"helm rollback raftos {three} --wait")
        assert sorted(members(cluster)) == THREE
        cluster.wait(f"kubectl wait --for=delete pod/raftos-3 pod/raftos-4\n{MAY_STOP}", 240)
        drained = node_of(cluster, pod := member_apart_from_the_writers(cluster))
        cluster.run(f"kubectl drain {drained} --ignore-daemonsets --delete-emptydir-data --timeout=180s")
        try:
            cluster.wait(f"kubectl get pod {pod} -o jsonpath={{..reason}} | grep Unschedulable")
            others = [each for each in THREE if each != pod]
            cluster.run(f"kubectl exec {others[0]} -- raftos kv put drained yes")
            cluster.run(f"kubectl wait --for=condition=Ready --timeout=5s pod {' '.join(others)}")
        finally:
            cluster.run(f"kubectl uncordon {drained}")
        cluster.wait(f"{READY}\n{MAY_STOP}", 240)


def test_rollout_with_dns_cached_for_90_s(cluster):
    """The SDK would retry through an outage, so a client with a short timeout also writes."""
    put = "raftos kv put probe 1 --timeout 15s >/dev/null"
    probe = f"while sleep 2; do {put} 2>/tmp/error || cat /tmp/error >>/tmp/failed; done"
    cluster.start_dns(cache_s=90)
    try:
        with writing(cluster):
            token = follow(
                cluster, None, "raftos token create --role user --policy unrestricted --name probe"
            ).strip()
            access = f"env RAFTOS_ENDPOINTS=https://raftos:4001 RAFTOS_TOKEN={token}"
            cluster.run(f"kubectl exec writers -- {access} sh -c '({probe}) >/dev/null 2>&1 &'")
            cluster.run("kubectl rollout restart statefulset raftos")
            cluster.wait(f"{READY}\n{MAY_STOP}", 600)
            cluster.run("kubectl exec writers -- sh -c '! cat /tmp/failed'")
            assert follow(cluster, None, "raftos kv get probe") == "1\n"
    finally:
        cluster.start_dns()


def test_task_runs_under_baseline(cluster):
    """An agent's new pod has lost its identity, and registers under the same name."""
    values = documented_block("dataVolume", "yaml")
    script = "echo ran > $HOME/a && test ! -w /var/lib/raftos && cat $HOME/a"
    task = f"raftos task submit --wait --label node=m1 -- sh -c '{script}'"
    with writing(cluster):
        follow(
            cluster,
            None,
            f"{UPGRADE} -f - --set agent.nodeSelector.kubernetes\\\\.io/hostname=m1",
            stdin=values,
        )
        assert follow(cluster, None, task) == "ran\n"
        cluster.run(f"kubectl rollout restart daemonset raftos-agent\n{AGENTS_READY}")
        assert follow(cluster, None, task) == "ran\n"


def test_member_of_a_dead_node_is_replaced(cluster):
    with writing(cluster, "--mixed", "replacement"):
        pod = member_apart_from_the_writers(cluster)
        dead, old = node_of(cluster, pod), members(cluster)[pod]["id"]
        cluster.pull_plug(dead)
        cluster.wait(f"kubectl wait --for=condition=Ready=false pod/{pod} --timeout=60s")
        delete, _wait = documented_block("raftos-2 --force").replace("raftos-2", pod).splitlines()
        cluster.run(delete)
        cluster.wait(MAY_STOP, 300)
        assert node_of(cluster, pod) != dead
        assert members(cluster)[pod]["id"] != old
    follow(cluster, None, "raftos fs fsck --deep")
