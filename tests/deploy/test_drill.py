"""A second Helm release, from copied volumes or from a backup, leaves the first unharmed."""

import json

import pytest
import yaml

from tests.deploy.kubernetes import VOLUMES
from tests.deploy.manual import DIAGNOSIS, MEMBERS, READY, REGISTRY, documented_block, follow, nodes
from tests.deploy.test_helm import PRIVATE_CA, bucket  # noqa: F401 - a fixture

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]
INSTALL = f"helm install raftos deploy/helm/raftos --timeout 10m --set image.repository={REGISTRY}"
COPY = """kubectl get {} -o json | sed '/"namespace":/d' | kubectl create -n {} -f -"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, request):
    with nodes(tmp_path_factory.mktemp("drill"), request.config.cache.mkdir("debian")) as made:
        values = yaml.safe_load(documented_block("backup:\n  enabled", "yaml"))
        values["backup"] |= PRIVATE_CA
        made.run("kubectl create namespace raftos; kubectl config set-context --current --namespace raftos")
        follow(made, None, f"{INSTALL} --wait -f -\n{READY}", stdin=json.dumps(values))
        yield made
        print(made.tried(DIAGNOSIS).stdout)


def copy_volume(cluster, number):
    """Copy a stopped member's volume to an unused one on its node, and claim that in the namespace `copy`."""
    name = f"data-raftos-{number}"
    claim = json.loads(cluster.run(f"kubectl get pvc {name} -o json"))
    machine, used = claim["spec"]["volumeName"].split("-")
    free = (int(used) + 1) % VOLUMES
    cluster.run(f"cp -a {cluster.volume(machine, used)}/. {cluster.volume(machine, free)}")
    claim["spec"]["volumeName"] = f"{machine}-{free}"
    cluster.apply(claim | {"metadata": {"name": name, "namespace": "copy"}, "status": {}})


def test_copied_release_is_rejected(cluster):
    follow(cluster, None, "raftos kv put kept/before 1; kubectl scale statefulset raftos --replicas=0")
    cluster.wait(f'test -z "$(kubectl get pods -l {MEMBERS} -o name)"')
    cluster.run(f"kubectl create namespace copy; {COPY.format('secret raftos', 'copy')}")
    for number in range(3):
        copy_volume(cluster, number)
    cluster.run(f"kubectl scale statefulset raftos --replicas=3; {READY}")
    follow(cluster, None, f"{INSTALL},existingSecret=raftos -n copy")
    for number in range(3):
        cluster.wait(f"kubectl logs -n copy raftos-{number} | grep 'is a copy.*restoreFrom'", 240)
        cluster.run(f"kubectl exec raftos-{number} -- raftos kv put kept/{number} 1")
    status = follow(cluster, None, "raftos status -o json")
    assert [".copy.svc" in each["message"] for each in json.loads(status)["warnings"]] == [True] * 3
    cluster.run(f"kubectl delete pod raftos-1; {READY}")
    cluster.wait("kubectl exec raftos-1 -- raftos status --check")
    cluster.run("helm uninstall raftos -n copy")
    assert ".copy.svc" not in follow(cluster, None, "raftos node ls -o json")
    keys = cluster.run("kubectl exec raftos-1 -- raftos kv ls kept/")
    assert all(f"kept/{each}" in keys for each in ("before", 0, 1, 2))


def test_documented_drill_restores_a_separate_cluster(cluster, bucket):  # noqa: F811
    cluster.run("kubectl create secret generic raftos-backup --from-env-file=/dev/stdin", stdin=bucket)
    follow(cluster, None, "echo saved | raftos fs put - /file")
    follow(cluster, "--from=cronjob", "kubectl wait --for=condition=Complete job/backup-now --timeout=180s")
    values = yaml.safe_load(documented_block("restoreFrom:", "yaml")) | PRIVATE_CA
    (cluster.folder / "restore.yaml").write_text(json.dumps(values))
    first, rest = documented_block("create namespace drill").split("\n", 1)
    follow(cluster, None, f"{first}\n{COPY.format('configmap storage-ca', 'drill')}\n{rest}")
    restored = "kubectl exec -n drill raftos-1 -- raftos"
    assert cluster.run(f"{restored} fs cat /file") == "saved\n"
    cluster.run(f"{restored} fs rm /file")
    assert follow(cluster, None, "raftos fs cat /file") == "saved\n"
