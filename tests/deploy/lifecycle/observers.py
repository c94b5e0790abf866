"""The release's outside clients. No procedure renews their credentials."""

import json
import shlex
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import yaml

from tests.deploy.kubernetes import DOMAIN
from tests.deploy.manifests import DEPLOY
from tests.deploy.manual import VERSIONS, background
from tests.deploy.old_access import PROMETHEUS_TOKEN
from tests.deploy.tools import program

APPLICATION = Path(__file__).with_name("application.py")
PROMETHEUS = "127.0.0.1:9090"
SCRAPE_S = 5
RECOVERY_S = 180
NEVER_FIRING = "RaftosNoQuorum|RaftosClusterDown|RaftosCorrupt|RaftosDamaged|RaftosFault"


class Application:
    """Runs `application.py` in the namespace `shop`. `count` is where its next run must start."""

    def __init__(self, release):
        self._cluster = release.cluster
        self.count = 0
        token = release.run("raftos token create --role user --policy unrestricted --name shop").strip()
        self._cluster.run("kubectl create namespace shop")
        self._cluster.wait("kubectl get -n shop serviceaccount default")
        access = {"RAFTOS_ENDPOINTS": "https://raftos.raftos.svc:4001", "RAFTOS_TOKEN": token}
        self._create_pod([{"name": name, "value": value} for name, value in access.items()])

    def use_secret(self, secret, env):
        """Copy a Secret to the application's namespace, and replace the pod by one with `env`."""
        self._cluster.apply(secret | {"metadata": {"name": secret["metadata"]["name"], "namespace": "shop"}})
        self._cluster.run("kubectl delete pod shop -n shop --now")
        self._create_pod(env)

    def _create_pod(self, env):
        container = {"name": "shop", "image": VERSIONS[0], "command": ["sleep", "inf"], "env": env}
        # Without a request, it would get almost no CPU while a member starts.
        container["resources"] = {"requests": {"cpu": "50m"}}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "shop", "namespace": "shop"}}
        self._cluster.apply(pod | {"spec": {"containers": [container]}})
        self._cluster.run("kubectl wait -n shop --for=condition=Ready pod/shop --timeout=120s")

    @contextmanager
    def running(self):
        """Run a new process with an empty home during the block. It must see no error."""
        script = 'RAFTOS_HOME=$(mktemp -d) exec python3 -c "$0"'
        command = ("kubectl", "exec", "-i", "-n", "shop", "shop", "--", "sh", "-c", script)
        with subprocess.Popen(
            self._cluster.inside(*command, APPLICATION.read_text()), env=self._cluster.environment,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        ) as process:  # fmt: skip
            try:
                assert process.stdout.readline() == f"{self.count}\n"
                yield
            finally:
                last, errors = process.communicate(timeout=RECOVERY_S)
                assert process.returncode == 0, f"the application failed:\n{errors}"
        self.count = int(last)


class Prometheus:
    """Scrapes the members' pods from the control node, and evaluates the shipped alert rules."""

    def __init__(self, release):
        self._cluster = release.cluster
        release.run(f"{PROMETHEUS_TOKEN} > token\nraftos token ca > ca.pem")
        config = yaml.safe_load((DEPLOY / "prometheus/prometheus.yml").read_text())
        config["global"] = {"scrape_interval": f"{SCRAPE_S}s", "evaluation_interval": f"{SCRAPE_S}s"}
        config["rule_files"] = ["deploy/prometheus/alerts.yml"]
        (job,) = config["scrape_configs"]
        del job["static_configs"]
        members = {"names": [f"raftos-members.raftos.svc.{DOMAIN}"], "type": "A", "port": 4001}
        job["dns_sd_configs"] = [members | {"refresh_interval": f"{SCRAPE_S}s"}]
        (self._cluster.folder / "resolv.conf").write_text(f"nameserver {self._cluster.address}\n")
        (self._cluster.folder / "prometheus.yml").write_text(json.dumps(config))

    def running(self):
        options = f"--config.file=prometheus.yml --storage.tsdb.path=tsdb --web.listen-address={PROMETHEUS}"
        server = f"{program('prometheus', 'prometheus')} {options}"
        command = f"unshare --mount sh -c 'mount --bind resolv.conf /etc/resolv.conf && {server}'"
        return background(self._cluster, command, f"curl -f --noproxy '*' {PROMETHEUS}/-/ready")

    def query(self, expression):
        data = shlex.quote(f"query={expression}")
        response = self._cluster.run(
            f"curl -f --noproxy '*' --data-urlencode {data} {PROMETHEUS}/api/v1/query"
        )
        return [each["metric"] for each in json.loads(response)["data"]["result"]]

    def wait_until_healthy(self, replicas):
        """Wait until a new scrape of each member shows it ready and without an alarm."""
        fresh = f"raftos_ready == 1 and timestamp(raftos_ready) > {time.time()}"
        deadline_s = time.monotonic() + RECOVERY_S
        while len(self.query(f"({fresh}) unless on (instance) raftos_alarm == 1")) != replicas:
            assert time.monotonic() < deadline_s, self.query("up == 0 or raftos_alarm == 1")
            time.sleep(1)

    def serious_alerts(self, since_s):
        """Return the alerts of an outage or a fault that have fired since a Unix time."""
        alerts = f'ALERTS{{alertstate="firing", alertname=~"{NEVER_FIRING}"}}'
        return self.query(f"max_over_time({alerts}[{time.time() - since_s:.0f}s])")
