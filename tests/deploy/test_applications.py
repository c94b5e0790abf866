"""An application's grants follow the values that were applied last, and it stays the same owner.

One member runs on one Kubernetes node. Each scenario runs with Helm 4 and with Helm 3.
"""

import base64
import json
from contextlib import contextmanager

import pytest
import yaml

from tests.deploy.manual import DIAGNOSIS, PRIVATE_CA, documented_block, nodes, s3_bucket, uninstall_arguments
from tests.deploy.tools import install_helm_3

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]
NARROW = ["kv:shop/", "tasks", "trigger:shop", "ledger:shop"]
WIDE = [*NARROW, "kv:billing/"]
REJECTED_BY_KUBERNETES = "--set service.type=NodePort,service.nodePort=40001"
WAIT = "--wait --wait-for-jobs"
DENIED = 6
TRIGGER = "trigger add shop-nightly --cron @yearly -- true"


class Shop:
    """The release `raftos` in the current namespace, and its application `shop`."""

    def __init__(self, cluster, helm, rollback_option):
        self.cluster = cluster
        self.helm = helm
        self.rollback_option = rollback_option
        self.values = yaml.safe_load(documented_block("applications:", "yaml"))
        self.values |= {"replicas": 1, "existingSecret": "raftos", "safeRollout": {"enabled": False}}

    def run(self, script):
        return self.cluster.run(script, self.cluster.folder)

    def chart(self, grants):
        """Save values with these grants, or without the application. Return the arguments for Helm."""
        applications = {"shop": {"write": grants}} if grants else {}
        (self.cluster.folder / "values.yaml").write_text(
            json.dumps(self.values | {"applications": applications})
        )
        return "raftos deploy/helm/raftos -f values.yaml"

    def upgrade(self, grants):
        """Return the new revision."""
        return json.loads(self.run(f"{self.helm} upgrade --install {self.chart(grants)} {WAIT} -o json"))[
            "version"
        ]

    def apply_template(self, grants):
        self.run(
            f"{self.helm} template {self.chart(grants)} --namespace {self.namespace()} | kubectl apply -f -"
        )

    def namespace(self):
        return self.run("kubectl config view --minify -o jsonpath={..namespace}")

    def use_new_namespace(self, name):
        self.run(f"kubectl create namespace {name}; kubectl config set-context --current --namespace {name}")
        self.run(f"kubectl create secret generic raftos --from-literal=secret={'5a' * 32}")

    @contextmanager
    def jobs_held(self):
        """No pod is created during the block."""
        self.run("kubectl create quota held --hard=pods=0")
        self.cluster.wait("kubectl get quota held -o jsonpath={.status.hard.pods} | grep 0")
        try:
            yield
        finally:
            self.run("kubectl delete quota held")

    def settle(self):
        """Wait until the current token Job is complete, and no other is left."""
        self.cluster.wait(
            "job=job.batch/$(kubectl get configmap raftos-setup-tokens -o jsonpath={.data.job})\n"
            'test "$(kubectl get jobs -o name | grep setup-tokens)" = "$job"\n'
            'kubectl wait --for=condition=Complete --timeout=5s "$job"',
            240,
        )

    def token(self):
        return base64.b64decode(
            self.run("kubectl get secret raftos-app-shop -o jsonpath={.data.token}")
        ).decode()

    def tried(self, command, token=None):
        client = f"kubectl exec raftos-0 -- env RAFTOS_TOKEN={token or self.token()} raftos"
        return self.cluster.tried(f"{client} {command}")

    def succeeds(self, command, token=None):
        done = self.tried(command, token)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def check_wide(self):
        self.settle()
        self.succeeds("kv put billing/x 1")

    def check_narrow(self):
        self.settle()
        assert self.tried("kv put billing/x 1").returncode == DENIED
        self.succeeds("kv put shop/x 1")

    def check_owner(self):
        self.succeeds("ledger transfer shop-till shop-bank 1")
        self.succeeds("trigger rm shop-nightly")
        self.succeeds(TRIGGER)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, request):
    with nodes(
        tmp_path_factory.mktemp("applications"), request.config.cache.mkdir("debian"), count=1
    ) as made:
        yield made


@pytest.fixture(scope="module", params=["helm4", "helm3"])
def installed(cluster, request):
    if request.param == "helm3":
        shop = Shop(cluster, install_helm_3(), "--atomic")
    else:
        shop = Shop(cluster, "helm", "--rollback-on-failure")
    shop.use_new_namespace(request.param)
    shop.upgrade(NARROW)
    shop.succeeds(TRIGGER)
    shop.run("kubectl exec raftos-0 -- raftos ledger account create mint --floor -100")
    shop.succeeds("ledger account create shop-till")
    shop.succeeds("ledger account create shop-bank")
    shop.run("kubectl exec raftos-0 -- raftos ledger transfer mint shop-till 100")
    yield shop
    shop.run(f"kubectl delete namespace {request.param} --wait=false")


@pytest.fixture
def shop(installed):
    namespace = installed.namespace()
    values = dict(installed.values)
    yield installed
    print(installed.cluster.tried(f"kubectl get jobs\n{DIAGNOSIS}").stdout)
    installed.values = values
    installed.run(f"kubectl config set-context --current --namespace {namespace}")


def test_upgrade_and_rollback_undo_a_grant(shop):
    shop.upgrade(WIDE)
    shop.check_wide()
    narrow = shop.upgrade(NARROW)
    shop.check_narrow()
    shop.upgrade(WIDE)
    shop.run(f"{shop.helm} rollback raftos {narrow} {WAIT}")
    shop.check_narrow()
    with shop.jobs_held():
        shop.run(f"{shop.helm} upgrade {shop.chart(WIDE)}\n{shop.helm} rollback raftos {narrow}")
    shop.check_narrow()


def test_failed_upgrade_is_undone(shop):
    def fail(option=""):
        command = f"{shop.helm} upgrade {shop.chart(WIDE)} {REJECTED_BY_KUBERNETES} {option}"
        assert "40001" in shop.cluster.tried(command, shop.cluster.folder).stderr

    narrow = shop.upgrade(NARROW)
    fail()
    shop.check_wide()
    shop.run(f"{shop.helm} rollback raftos {narrow}")
    shop.check_narrow()
    fail(shop.rollback_option)
    shop.check_narrow()
    shop.upgrade(NARROW)
    with shop.jobs_held():
        fail(shop.rollback_option)
    shop.check_narrow()


def test_undeclared_application_is_suspended_until_a_rollback(shop):
    declared = shop.upgrade(NARROW)
    token = shop.token()
    shop.upgrade(None)
    assert shop.tried("kv put shop/x 1", token).returncode == DENIED
    shop.cluster.wait("kubectl exec raftos-0 -- raftos trigger ls | grep suspended")
    account = f"system:serviceaccount:{shop.namespace()}:raftos-setup-tokens"
    assert shop.cluster.tried(f"kubectl auth can-i get secret/raftos --as {account}").stdout == "no\n"
    shop.run(f"{shop.helm} rollback raftos {declared} {WAIT}")
    shop.check_owner()
    shop.succeeds("kv put shop/x 1", token)


def test_owner_outlasts_a_deleted_secret_and_a_reinstall(shop):
    shop.upgrade(NARROW)
    token = shop.token()
    shop.run("kubectl delete secret raftos-app-shop")
    shop.upgrade(NARROW)
    shop.check_owner()
    uninstall = uninstall_arguments(is_helm_3=shop.helm != "helm")
    shop.run(f"{shop.helm} {uninstall}")
    shop.upgrade(NARROW)
    shop.check_owner()
    shop.succeeds("kv put shop/x 1", token)


def test_leaked_token_is_replaced(shop):
    shop.upgrade(NARROW)
    leaked = shop.token()
    (token,) = json.loads(shop.run("kubectl exec raftos-0 -- raftos token ls -o json"))["items"]
    assert token["id"] in shop.run("kubectl get secret raftos-app-shop -o jsonpath={.metadata.annotations}")
    recipe = documented_block("token rotate ID --overlap 0")
    shop.run(recipe.replace("ID", token["id"]).replace("helm upgrade", f"{shop.helm} upgrade"))
    assert shop.tried("whoami", leaked).returncode == DENIED
    shop.check_owner()


def test_owner_outlasts_a_restore(shop):
    folder = shop.cluster.folder
    create_secret = "kubectl create secret generic raftos-backup --from-env-file=backup.env"
    with s3_bucket(shop.cluster) as variables:
        (folder / "backup.env").write_text(variables)
        shop.run(create_secret)
        target = f"s3://backups/{shop.namespace()}"
        backup = yaml.safe_load(documented_block("backup:\n  enabled", "yaml"))["backup"]
        shop.values["backup"] = backup | PRIVATE_CA | {"target": target}
        shop.upgrade(NARROW)
        shop.run(documented_block("--from=cronjob"))
        del shop.values["backup"]
        shop.use_new_namespace(f"{shop.namespace()}-restored")
        shop.run(f"{create_secret}\nkubectl create configmap storage-ca --from-file=storage/ca.pem")
        shop.values |= PRIVATE_CA | {"restoreFrom": {"target": target, "secretName": "raftos-backup"}}
        shop.upgrade(NARROW)
        shop.check_owner()
        shop.run(f"kubectl delete namespace {shop.namespace()} --wait=false")
    shop.run("rm -r storage")


def test_earlier_template_undoes_a_grant(shop):
    shop.use_new_namespace(f"{shop.namespace()}-template")
    shop.apply_template(NARROW)
    shop.check_narrow()
    shop.apply_template(WIDE)
    shop.check_wide()
    shop.apply_template(NARROW)
    shop.check_narrow()
    with shop.jobs_held():
        shop.apply_template(WIDE)
        shop.apply_template(NARROW)
    shop.check_narrow()
    shop.apply_template(WIDE)  # Its Job has deleted itself, so it runs again.
    shop.check_wide()
    shop.run(f"kubectl delete namespace {shop.namespace()} --wait=false")
