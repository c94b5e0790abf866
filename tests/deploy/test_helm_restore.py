"""The chart and the manifests reject the step that loses data, and report backups that stop.

One member runs on one Kubernetes node. The chart's scenario runs with Helm 4 and with Helm 3.
"""

import base64
import json
import re

import pytest
import yaml

from raftos.state.domains.access import MAX_REPLACED
from tests.deploy.manifests import container, named, parsed, rendered
from tests.deploy.manual import (
    DIAGNOSIS,
    PRIVATE_CA,
    READY,
    REGISTRY,
    documented_block,
    nodes,
    on_workstation,
    s3_bucket,
    uninstall_arguments,
)
from tests.deploy.tools import install_helm_3

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]
ADMIN = "kubectl exec -i raftos-0 -- raftos"
UPGRADE = "helm upgrade raftos deploy/helm/raftos --wait --wait-for-jobs"
BACKUP_SECRET = "kubectl create secret generic raftos-backup --from-env-file=backup.env"
STORAGE_CA = "kubectl create configmap storage-ca --from-file=storage/ca.pem"
OBJECTS = "kubectl get statefulset,service,pvc -o jsonpath='{..metadata.uid} {..metadata.generation}'"
IGNORED = "restoreFrom would be ignored"
DENIED = 6
DAILY_AGE_MS = 36 * 3_600_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, request):
    folder = tmp_path_factory.mktemp("restore")
    with nodes(folder, request.config.cache.mkdir("debian"), count=1) as made, s3_bucket(made) as variables:
        (folder / "backup.env").write_text(variables)
        yield made


class Operator:
    """Runs commands with one version of Helm, in a namespace of its own."""

    def __init__(self, cluster, namespace):
        self.cluster = cluster
        self.namespace = namespace
        self._prefix = f"PATH={install_helm_3().parent}:$PATH\n" if namespace == "helm3" else ""
        self.run(f"kubectl create namespace {namespace}")
        self.run(f"kubectl config set-context --current --namespace {namespace}\n{STORAGE_CA}")

    def run(self, script):
        return self.cluster.run(self._prefix + script, self.cluster.folder)

    def tried(self, script):
        return self.cluster.tried(self._prefix + script, self.cluster.folder)

    def save(self, name, values):
        (self.cluster.folder / name).write_text(json.dumps(values))

    def check_rejected(self, script, cause):
        before = self.run(OBJECTS)
        done = self.tried(script)
        assert done.returncode != 0
        assert re.search(cause, done.stderr), done.stderr
        assert self.run(OBJECTS) == before

    def check_overdue(self):
        self.cluster.wait(f"{ADMIN} status -o json | grep BACKUP_OVERDUE")
        assert self.tried(f"{ADMIN} status --check").returncode == 1
        assert json.loads(self.run(f"{ADMIN} backup status -o json"))["max_age_ms"] == DAILY_AGE_MS

    def back_up(self):
        self.run(documented_block("--from=cronjob").replace("10m", "4m") + "kubectl delete job backup-now")

    def check_vanished_target_fails(self, path):
        self.run(on_workstation(self.cluster, f"raftos fs rm -r {path}", "storage"))
        self.run("kubectl create job vanished --from=cronjob/raftos-backup")
        self.cluster.wait(
            "kubectl logs -l job-name=vanished -c create | grep 'This schedule has made backups'"
        )
        self.cluster.wait("kubectl get job vanished -o jsonpath={.status.failed} | grep .")
        self.run("kubectl delete job vanished")
        assert self.tried(on_workstation(self.cluster, f"raftos fs ls {path}", "storage")).returncode == 3

    def check_data(self, namespace):
        admin = f"kubectl exec -n {namespace} raftos-0 -- raftos"
        self.cluster.wait(f"{admin} fs cat /kept | grep -x content")
        assert self.run(f"{admin} kv get kept") == "value\n"

    def application_token(self):
        return base64.b64decode(
            self.run("kubectl get secret raftos-app-shop -o jsonpath={.data.token}")
        ).decode()

    def as_application(self, token, command, namespace=None):
        pod = f"-n {namespace or self.namespace} raftos-0"
        return self.tried(f"kubectl exec {pod} -- env RAFTOS_TOKEN={token} raftos {command}")


@pytest.fixture
def operator(cluster, request):
    made = Operator(cluster, request.param)
    yield made
    print(made.tried(DIAGNOSIS).stdout)
    made.run(f"kubectl delete namespace {made.namespace} --wait=false")


def without(steps, left_out):
    return "\n".join(step for number, step in enumerate(steps) if number != left_out)


def install(operator):
    """Install a release whose backups cannot start, because their Secret is missing."""
    target = f"s3://backups/{operator.namespace}"
    backup = yaml.safe_load(documented_block("backup:\n  enabled", "yaml"))["backup"]
    values = {
        "replicas": 1,
        "image": {"repository": REGISTRY},
        "safeRollout": {"enabled": False},
        "applications": {"shop": {"write": ["kv:shop/", "tasks", "trigger:shop"]}},
        "backup": backup | PRIVATE_CA | {"target": target},
    }
    operator.save("values.yaml", values)
    restore = yaml.safe_load(documented_block("restoreFrom:", "yaml"))["restoreFrom"] | {"target": target}
    operator.save("restore.yaml", {"replicas": 1, "restoreFrom": restore, **PRIVATE_CA})
    operator.run(f"{UPGRADE} --install -f values.yaml\n{documented_block('> raftos.secret')}")


def fill(operator, token):
    """Write data, and give the application a trigger and as many old secrets as a token can have."""
    operator.run(f"{ADMIN} kv put kept value\necho content | {ADMIN} fs put - /kept")
    assert operator.as_application(token, "trigger add shop-yearly --cron @yearly -- true").returncode == 0
    rotate = f"raftos token rotate {token.split('_')[2]} --overlap 3650d"
    script = f"for _ in $(seq {MAX_REPLACED}); do {rotate}; done"
    return operator.run(f"kubectl exec raftos-0 -- sh -ec '{script}'").split()[-1]


def check_drill(operator, token):
    steps = documented_block("kubectl create namespace drill").splitlines()
    create, _copy, _install, wait, fsck = steps
    causes = ['namespaces "drill.*" not found', "raftos-backup, which does not exist", '"raftos-0" not found']
    for left_out, cause in enumerate(causes):
        script = without(steps, left_out).replace("drill", f"drill-{operator.namespace}-{left_out}")
        operator.check_rejected(script, cause)

    namespace = f"drill-{operator.namespace}"
    steps[0] = f"{create}\n{STORAGE_CA} --namespace drill"
    operator.run("\n".join(steps[:3]).replace("drill", namespace))
    operator.check_data(namespace)
    operator.run(f"{wait}\n{fsck}".replace("drill", namespace))
    status = json.loads(operator.run(f"kubectl exec -n {namespace} raftos-0 -- raftos status -o json"))
    assert status["restore"] == "paused"
    assert operator.as_application(token, "kv put shop/x 1", namespace).returncode != 0
    operator.run(f"kubectl delete namespace {namespace} --wait=false")


def check_restore(operator):
    block = documented_block("-f values.yaml -f restore.yaml")
    steps = [line.strip().removesuffix("&&") for line in block.splitlines()]
    delete_secrets = "kubectl delete secret raftos raftos-backup --ignore-not-found"
    uninstall = uninstall_arguments(is_helm_3=operator.namespace == "helm3")
    operator.run(f"helm {uninstall}\n{delete_secrets}")
    operator.check_rejected(block, IGNORED)
    operator.run("kubectl delete pvc data-raftos-0")
    causes = ["Secret raftos, which does not", "Secret raftos-backup, which does not", '"raftos-0" not found']
    for left_out, cause in enumerate(causes):
        operator.run(delete_secrets)
        operator.check_rejected(without(steps, left_out), cause)
    operator.run(f"{delete_secrets}\n{without(steps, 3)}")
    operator.check_data(operator.namespace)
    operator.run(steps[3])
    assert json.loads(operator.run(f"{ADMIN} status -o json"))["restore"] == "none"


@pytest.mark.parametrize("operator", ["helm4", "helm3"], indirect=True)
def test_release_is_backed_up_and_restored_despite_mistakes(operator):
    install(operator)
    operator.check_overdue()
    oldest_token = operator.application_token()
    newest_token = fill(operator, oldest_token)
    operator.run(BACKUP_SECRET)
    operator.back_up()
    operator.cluster.wait(f"{ADMIN} status --check")

    operator.check_rejected(f"{UPGRADE} --reuse-values --set fullnameOverride=other", "would replace")
    operator.check_rejected(f"{UPGRADE} --reuse-values -f restore.yaml", IGNORED)
    beside = "helm install copy deploy/helm/raftos -f restore.yaml"
    operator.check_rejected(f"{beside} --set existingSecret=raftos", "would accept this copy")
    operator.check_rejected(f"{beside} -f values.yaml", "beside the original's")
    check_drill(operator, newest_token)

    moved = f"backups/{operator.namespace}-moved"
    operator.run(f"{UPGRADE} -f values.yaml --set applications=null,backup.target=s3://{moved}")
    assert operator.as_application(newest_token, "kv put shop/x 1").returncode == DENIED
    operator.back_up()
    operator.check_vanished_target_fails(f"/{moved}")

    check_restore(operator)
    operator.run(f"{UPGRADE} --reuse-values --set safeRollout.enabled=false")
    assert operator.as_application(operator.application_token(), "trigger pause shop-yearly").returncode == 0
    assert operator.as_application(newest_token, "kv put shop/x 1").returncode == 0
    assert operator.as_application(oldest_token, "whoami").returncode == DENIED
    operator.check_rejected(f"{UPGRADE} --reuse-values --set restoreFrom.id=other", IGNORED)
    operator.run(f"kubectl delete statefulset raftos\n{UPGRADE} --reuse-values")
    operator.check_data(operator.namespace)


@pytest.mark.parametrize("operator", ["manifests"], indirect=True)
def test_manifests_report_backups_that_never_start(operator):
    objects = parsed(rendered("overlays/dev"))
    members = named(objects, "StatefulSet", "raftos")
    members["spec"]["replicas"] = 1
    (seeds,) = (each for each in container(members)["env"] if each["name"] == "RAFTOS_SEEDS")
    seeds["value"] = seeds["value"].split(",")[0]
    operator.run(f"kubectl create secret generic raftos --from-literal=secret={'5a' * 32}")
    operator.cluster.apply(*objects)
    operator.run(READY)

    steps = documented_block("apply -k deploy/kubernetes/backup").splitlines()
    operator.run(without(steps, 0))
    operator.check_overdue()

    operator.run("\n".join(steps))
    mounts = {"volumeMounts": PRIVATE_CA["extraVolumeMounts"]}
    pod = {
        "volumes": PRIVATE_CA["extraVolumes"],
        "initContainers": [{"name": "create", **mounts}],
        "containers": [{"name": "prune", **mounts}],
    }
    operator.save("patch.json", {"spec": {"jobTemplate": {"spec": {"template": {"spec": pod}}}}})
    operator.run("kubectl patch cronjob raftos-backup --patch-file patch.json")
    operator.back_up()
    operator.cluster.wait(f"{ADMIN} status --check")
    operator.check_vanished_target_fails("/backups/main")
