"""The manual's Helm recipe, and a second release from copied volumes, which leaves the first unharmed.

The nodes get the image without a registry, and the bucket has its own address and CA.
"""

import json

import pytest
import yaml

from tests.deploy.helm_scenarios import bucket
from tests.deploy.kubernetes import VOLUMES
from tests.deploy.manual import (
    DIAGNOSIS,
    MEMBERS,
    PRIVATE_CA,
    READY,
    REGISTRY,
    background,
    follow,
    listens,
    nodes,
    on_workstation,
)
from tests.deploy.recipe import on_terminal, recipe_blocks

__all__ = ["bucket"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]
INSTALL = f"helm install raftos deploy/helm/raftos --timeout 10m --set image.repository={REGISTRY}"
_, CHART, SECRET, *STEPS = recipe_blocks("helm.md", "Set up a cluster")
COPY = """kubectl get {} -o json | sed '/"namespace":/d' | kubectl create -n {} -f -"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, request):
    with nodes(tmp_path_factory.mktemp("drill"), request.config.cache.mkdir("debian")) as made:
        made.run(CHART + SECRET, made.folder)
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


def test_recipe_ends_with_a_result_a_restored_backup_and_a_new_image(cluster, bucket):
    def run(script):
        command = cluster.inside("bash", "-ec", on_workstation(cluster, f"cd {cluster.folder}\n{script}"))
        return on_terminal(command, env=cluster.environment)

    user, job, result, backup_values, variables, enable, backup, *rest = STEPS
    restore_values, restore, read, content, upgrade = rest
    run(user)
    with background(cluster, "kubectl port-forward service/raftos 4001", listens(4001)):
        assert result in run(job)
    assert follow(cluster, None, "raftos kv get ann/greeting") == "hello\n"
    values = {"backup": yaml.safe_load(backup_values)["backup"] | PRIVATE_CA}
    (cluster.folder / "backup.yaml").write_text(json.dumps(values))
    filled = {line.partition("=")[0]: line for line in variables.splitlines() + bucket.splitlines()}
    assert not [line for line in filled.values() if line.endswith("=...")]
    (cluster.folder / "backup.env").write_text("\n".join(filled.values()))
    run(enable + backup)
    (cluster.folder / "restore.yaml").write_text(json.dumps(yaml.safe_load(restore_values) | PRIVATE_CA))
    run(restore.replace("\n", f"\n{COPY.format('configmap storage-ca', 'drill')}\n", 1))
    assert content in run(read)
    run("kubectl exec -n drill raftos-1 -- raftos fs rm /home/ann/total.py; kubectl delete namespace drill")
    run(upgrade.replace("VERSION", "0.14.0"))
    assert (
        run(f"kubectl get pods -l {MEMBERS} -o jsonpath={{..spec.containers..image}}").count(":0.14.0") == 3
    )
    assert follow(cluster, None, "raftos fs cat /home/ann/total.py") == content
