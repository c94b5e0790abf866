"""Clusters of 0.9.0 in Kubernetes are upgraded with all members stopped. The chart refuses any other way."""

import json

import pytest

from raftos.levels import LEVEL
from tests.deploy.containers import RELEASES, ROOT
from tests.deploy.manual import (
    AGENTS_READY,
    DIAGNOSIS,
    FULL_STOP,
    READY,
    REGISTRY,
    documented_block,
    follow,
    nodes,
    request_less_cpu,
)
from tests.deploy.old_cluster import OLD_RELEASE, REFUSAL, OldCluster

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]
VALUES = f"image.repository={REGISTRY},shareMachines=true,agent.drainSeconds=5,existingSecret=own"
# With its own Secrets, a release has no Role, and so by default no rollout guard.
INSTALL = f"""
kubectl create namespace raftos && kubectl config set-context --current --namespace raftos
kubectl create secret generic own --from-literal=secret=$(openssl rand -hex 32)
helm install raftos ./released/{OLD_RELEASE} --wait --timeout 10m --set {VALUES},image.tag={OLD_RELEASE}
kubectl create secret generic raftos-agent --from-literal=token="$(raftos token create --role agent --ttl 1d)"
helm upgrade raftos ./released/{OLD_RELEASE} --reuse-values --wait --timeout 10m --set agents=true
"""
INSTALL_MANIFESTS = f"""
kubectl create namespace raftos && kubectl config set-context --current --namespace raftos
kubectl create secret generic raftos --from-literal=secret=$(openssl rand -hex 32)
rename='s|image: .*|image: {REGISTRY}:{OLD_RELEASE}|'
apply() {{ kubectl kustomize old/deploy/kubernetes/$1 | sed "$rename" | kubectl apply -f -; }}
apply overlays/dev
{READY}
kubectl create secret generic raftos-agent --from-literal=token="$(raftos token create --role agent --ttl 1d)"
apply agents
{AGENTS_READY}
"""
WORKLOADS = """
kubectl get statefulset,daemonset -o jsonpath={..metadata.generation}
kubectl get pods -l 'app.kubernetes.io/component in (member, agent)' -o jsonpath={.items[*].metadata.uid}
"""


@pytest.fixture
def cluster(tmp_path, request):
    with nodes(tmp_path, request.config.cache.mkdir("debian"), releases=[OLD_RELEASE], count=1) as made:
        yield made
        print(made.tried(DIAGNOSIS).stdout)


def check_refused(cluster, rolling_upgrade, job):
    before = cluster.run(WORKLOADS)
    refused = cluster.tried(rolling_upgrade, cluster.folder)
    assert refused.returncode != 0
    assert f"raftos-setup-{job}" in refused.stderr
    assert REFUSAL in refused.stderr
    assert cluster.run(WORKLOADS) == before


def test_helm_release_is_upgraded_only_with_all_members_stopped(cluster):
    follow(cluster, None, INSTALL)
    old = OldCluster(lambda script: follow(cluster, None, script))
    old.fill("m1")

    check_refused(
        cluster, "helm upgrade raftos deploy/helm/raftos --reuse-values --set image.tag=0.13.0", "floor"
    )
    add_guard = f"helm upgrade raftos ./released/{OLD_RELEASE} --reuse-values --set safeRollout.enabled=true"
    cluster.run(add_guard, cluster.folder)
    check_refused(cluster, documented_block("safeRollout.enabled=true --set"), "check")

    follow(cluster, FULL_STOP, AGENTS_READY)
    old.check_upgraded()
    assert json.loads(follow(cluster, None, "raftos status -o json"))["level"] == LEVEL


def test_manifests_are_upgraded_with_all_members_stopped(cluster):
    """The overlay `dev` stands in for `production`, which needs three nodes."""
    manifests = f"{RELEASES[OLD_RELEASE]} deploy/kubernetes"
    cluster.run(f"mkdir old && git -C {ROOT} archive {manifests} | tar -x -C old", cluster.folder)
    request_less_cpu(cluster.folder / "old")
    follow(cluster, None, INSTALL_MANIFESTS)
    old = OldCluster(lambda script: follow(cluster, None, script))
    old.fill("m1")

    full_stop = documented_block("--replicas=0 &&\n").replace("overlays/production", "overlays/dev")
    follow(cluster, None, f"{full_stop}kubectl apply -k deploy/kubernetes/agents\n{AGENTS_READY}")
    old.check_upgraded()
