"""The steps of a release's life. Each runs the manual's commands, with only the reader's substitutions."""

import json
import random
import time

import yaml

from raftos.levels import LEVEL, VERSION
from tests.deploy.containers import LAST_RELEASE
from tests.deploy.lifecycle.observers import Application, Prometheus
from tests.deploy.manifests import container
from tests.deploy.manual import PRIVATE_CA, VERSIONS, home, s3_bucket, volume_of
from tests.deploy.tools import install_helm_3

CHAINS = (
    ("upgrade", "roll_back", "enable_level", "downgrade", "rotate"),
    ("scale_up", "scale_down"),
    ("restart", "grow"),
    ("add_cold_disks",),
    ("lose_disk",),
    ("reinstall",),
    ("restore",),
)
"""A seed interleaves these, and keeps the order within each."""
MAY_BEGIN_BROKEN = ("upgrade", "roll_back", "rotate", "scale_up", "scale_down", "restart", "add_cold_disks")
LAST_STEPS = ("run_helm_test", "add_as_dependency", "repair_with_helm_3")
"""After an upgrade with Helm 3, Helm 4 would no longer use server-side apply."""
OUTAGES = {"declare_application", "reinstall", "restore"}
APPLICATION_SECRET = "kubectl get secret raftos-app-shop"
UPGRADE = "helm upgrade raftos deploy/helm/raftos --reuse-values"
HOLD_LEVEL = "--set-string 'extraEnv[0].name=RAFTOS_HOLD_LEVEL,extraEnv[0].value=true'"


def plan(seed):
    """Return a seed's steps. One such as `grow:raftos-0` begins with that member down."""
    generator = random.Random(seed)
    turns = [chain for chain in CHAINS for _ in chain]
    generator.shuffle(turns)
    remaining = {chain: iter(chain) for chain in CHAINS}
    names = [next(remaining[chain]) for chain in turns]
    position = names.index("enable_level") + 1
    names[position:position] = ["declare_application", "repair"]
    names += LAST_STEPS
    broken = {"grow", *generator.sample(MAY_BEGIN_BROKEN, 3)}
    # A change may restart the highest member while it is down, because that may repair it.
    return [f"{name}:raftos-{generator.randrange(2)}" if name in broken else name for name in names]


class Life:
    """Installs the last release and its clients. The steps use the clone's chart, as after `git pull`."""

    def __init__(self, release, stack):
        self._release = release
        self._stack = stack
        self._install()
        self._application = Application(release)
        self._prometheus = Prometheus(release)
        stack.enter_context(self._prometheus.running())

    def _install(self):
        script = self._release.documented("helm.md", "--create-namespace")
        script = script.replace("deploy/helm/raftos", f"./released/{LAST_RELEASE}")
        self._release.run(script.replace(VERSION, LAST_RELEASE).replace("agents=true", "shareMachines=true"))
        self._save_secret()
        self._release.settle()

    def _save_secret(self):
        self._release.follow("helm.md", "> raftos.secret")

    def take(self, step):
        """Run a step. The application runs throughout, or resumes after a planned outage."""
        name, *broken = step.split(":")
        if name in OUTAGES:
            getattr(self, name)()
            self.check_clients()
            return
        started_s = time.time()
        with self._application.running():
            getattr(self, name)(*broken)
            self._prometheus.wait_until_healthy(self._release.expected.replicas)
        assert not self._prometheus.serious_alerts(started_s)

    def check_clients(self):
        with self._application.running():
            self._prometheus.wait_until_healthy(self._release.expected.replicas)

    def run_helm_test(self):
        self._release.run(f"{UPGRADE} --wait --wait-for-jobs --set test.enabled=true,backup.maxAge=36h")
        self._release.expect()
        assert "leader" in self._release.follow("helm.md", "helm test")
        self._release.run(f"{UPGRADE} --set backup.maxAge=0")

    def declare_application(self):
        """Run the manual's Deployment, and then give the application the same Secret and variables."""
        release = self._release
        deployment = release.documented("helm.md", "kind: Deployment", "yaml")
        values = release.documented("helm.md", "applications:", "yaml")
        (release.cluster.folder / "deployment.yaml").write_text(deployment)
        self._save_values()
        with (release.cluster.folder / "values.yaml").open("a") as file:
            file.write(values)
        release.follow("helm.md", "-f deployment.yaml")
        release.expect()
        release.cluster.wait("kubectl exec raftos-0 -- raftos kv get shop/greeting")
        env = container(yaml.safe_load(deployment))["env"]
        self._application.use_secret(release.read(APPLICATION_SECRET), env)

    def add_as_dependency(self):
        """A running application's chart gets the dependency. Its upgrades are dry runs."""
        release = self._release
        release.run("helm create web\nhelm install web ./web -n shop --set replicaCount=0")
        with (release.cluster.folder / "web/Chart.yaml").open("a") as file:
            file.write(release.documented("helm.md", "dependencies:", "yaml"))
        values = release.documented("helm.md", "fullnameOverride:", "yaml")
        (release.cluster.folder / "web.yaml").write_text(values)
        release.run("helm dependency update web")
        for helm in ("helm", install_helm_3()):
            upgrade = f"{helm} upgrade web ./web -n shop --dry-run=server"
            assert "fullnameOverride" in release.rejected(upgrade)
            assert "name: shop-raftos-members" in release.run(f"{upgrade} -f web.yaml")

    def _break_first_member(self):
        """Keep raftos-0 from reading its directory. Return the Helm option that repairs it."""
        cluster = self._release.cluster
        directory = home(cluster, "raftos-0")
        # It acts only once, so that later steps can break the member in the same way.
        marker = directory.with_name(f"broken-{max(self._release.history)}")
        marker.touch()
        script = f"if rm /data/{marker.name}; then chmod 700 /data/member; fi"
        remedy = {"name": "repair", "image": VERSIONS[0], "command": ["sh", "-c", script]}
        remedy["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
        (cluster.folder / "repair.yaml").write_text(json.dumps({"initContainers": [remedy]}))
        directory.chmod(0)
        cluster.run("kubectl delete pod raftos-0 --now")
        return "-f repair.yaml"

    def _repair(self, helm, value):
        release = self._release
        before = release.read(APPLICATION_SECRET)["data"]
        script = release.documented("kubernetes.md", "type=OnDelete")
        script = script.replace("--set resources.limits.memory=4Gi", value)
        notes = release.run(script.replace("helm upgrade", f"{helm} upgrade"))
        assert notes.count("WARNING: with updateStrategy.type=OnDelete") == 1
        release.expect()
        strategy = release.read("kubectl get statefulset raftos")["spec"]["updateStrategy"]
        assert strategy == {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}
        assert release.read(APPLICATION_SECRET)["data"]["token"] == before["token"]

    def repair(self):
        """Needs `declare_application`, whose token must outlast the upgrades."""
        value = self._break_first_member()
        assert "kubectl delete pod -n raftos raftos-0" in self._release.rejected(f"{UPGRADE} {value}")
        self._repair("helm", value)

    def repair_with_helm_3(self):
        self._repair(install_helm_3(), self._break_first_member())

    def restart(self, broken=None):
        release = self._release
        release.change(release.documented("kubernetes.md", "kubectl rollout restart"), broken)
        release.settle()

    def upgrade(self, broken=None):
        release = self._release
        script = release.documented("upgrade.md", "helm upgrade")
        assert f":{LAST_RELEASE} to " in release.change(f"{script} {HOLD_LEVEL}", broken)
        release.expect(version=VERSION)

    def _rollback_script(self, number):
        return self._release.documented("kubernetes.md", "helm rollback raftos").replace(
            "REVISION", str(number)
        )

    def _released_revisions(self):
        return [number for number, each in self._release.history.items() if each.version == LAST_RELEASE]

    def roll_back(self, broken=None):
        """Return to the last release: by a rollback, or by an upgrade if no revision has today's volumes."""
        release = self._release
        number = max(self._released_revisions(), default=None)
        if number and release.history[number].claims == release.expected.claims:
            release.change(self._rollback_script(number), broken)
            release.expected = release.history[number]
            release.settle()
        else:
            release.change(f"{UPGRADE} --set image.tag={LAST_RELEASE}", broken)
            release.expect(version=LAST_RELEASE)

    def enable_level(self):
        if self._release.expected.version != VERSION:
            self.upgrade()
        self._release.follow("upgrade.md", "raftos level enable")
        assert self._release.read("raftos status")["level"] == LEVEL

    def downgrade(self):
        """Every way back to the last release is rejected: an upgrade, and a rollback to either chart."""
        release = self._release
        reason = f"has enabled feature level {LEVEL}"
        assert reason in release.rejected(f"{UPGRADE} --set image.tag={LAST_RELEASE}")
        by_chart = {release.history[each].has_released_chart: each for each in self._released_revisions()}
        for number in by_chart.values():
            assert reason in release.rejected(self._rollback_script(number))

    def _scale(self, replicas, broken):
        script = self._release.documented("membership.md", "--set replicas=5")
        notes = self._release.change(script.replace("=5", f"={replicas}"), broken)
        assert "changes the members' image" not in notes
        self._release.expect(replicas=replicas)

    def scale_up(self, broken=None):
        self._scale(5, broken)

    def scale_down(self, broken=None):
        self._scale(3, broken)

    def grow(self, broken=None):
        """The test's volumes are directories, so this checks the claims and not the file systems."""
        release = self._release
        before = max(release.history)
        for value in ("storage.size=80Gi", "storage.class=other"):
            assert "differs from the installed" in release.rejected(f"{UPGRADE} --set {value}")
        release.run(f"{UPGRADE} --dry-run=server --set storage.size=51200Mi")
        release.change(release.documented("kubernetes.md", "storage.size=80Gi"), broken)
        release.expect(size="80Gi")
        for pod in release.pods():
            claim = release.read(f"kubectl get pvc data-{pod}")
            assert claim["spec"]["resources"]["requests"]["storage"] == "80Gi"
        assert "has other volumes" in release.rejected(self._rollback_script(before))

    def add_cold_disks(self, broken=None):
        release = self._release
        assert "differs from the installed" in release.rejected(f"{UPGRADE} --set coldStorage.enabled=true")
        release.change(release.documented("kubernetes.md", "coldStorage.enabled=true"), broken)
        release.expect(has_cold_disks=True)
        for pod in release.pods():
            assert list(volume_of(release.cluster, f"cold-{pod}").glob("raftos-cold-*"))

    def rotate(self, broken=None):
        release = self._release
        saved = release.cluster.folder / "raftos.secret"
        old = saved.read_text()
        release.change(release.documented("secret-rotation.md", "old=$(kubectl get secret raftos"), broken)
        self._save_secret()
        assert old not in saved.read_text()
        release.settle()

    def lose_disk(self):
        release = self._release
        old = volume_of(release.cluster, "data-raftos-1")
        release.follow("membership.md", "kubectl delete pvc data-raftos-1")
        release.settle()
        assert volume_of(release.cluster, "data-raftos-1") != old
        release.run("raftos fs fsck --deep")

    def _save_values(self):
        script = self._release.documented("helm.md", "> values.yaml")
        self._release.run(f"{script} --revision {max(self._release.history)}")

    def _expect_new_release(self):
        self._release.history.clear()
        self._release.expect()
        assert "name: raftos-setup-check" in self._release.run("helm get hooks raftos")

    def reinstall(self):
        self._save_values()
        self._release.follow("helm.md", "helm uninstall raftos")
        self._release.follow("helm.md", "-f values.yaml")
        self._expect_new_release()

    def _enable_backups(self):
        release = self._release
        folder = release.cluster.folder
        (folder / "backup.env").write_text(self._stack.enter_context(s3_bucket(release.cluster)))
        values = yaml.safe_load(release.documented("helm.md", "backup:", "yaml"))
        # The daily backup must not become the newest one.
        values["backup"] |= PRIVATE_CA | {"schedule": f"0 {(time.localtime().tm_hour + 12) % 24} * * *"}
        values["backup"]["maxAge"] = ""  # An earlier step may have turned the alarm off.
        (folder / "backup.yaml").write_text(json.dumps(values))
        release.follow("helm.md", "-f backup.yaml")
        release.expect()
        release.cluster.wait("kubectl exec raftos-0 -- raftos status 2>&1 | grep BACKUP_OVERDUE")

    def restore(self):
        """The namespace is lost some time after a backup."""
        release = self._release
        with self._application.running():
            self._enable_backups()
        release.follow("helm.md", "--from=cronjob")
        backed_up = self._application.count
        self.check_clients()
        self._save_values()
        release.run("kubectl delete namespace raftos\nkubectl create namespace raftos")
        release.run("kubectl create configmap storage-ca --from-file=storage/ca.pem")
        values = yaml.safe_load(release.documented("helm.md", "restoreFrom:", "yaml"))
        (release.cluster.folder / "restore.yaml").write_text(json.dumps(values | PRIVATE_CA))
        release.follow("kubernetes.md", "-f restore.yaml")
        self._expect_new_release()
        self._application.count = backed_up
        release.follow("helm.md", "--from=cronjob")
