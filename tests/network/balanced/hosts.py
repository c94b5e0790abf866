"""Three members with TLS, and a host for clients that reach them through HAProxy or one DNS name."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager

from tests.cluster.harness.hosts import RAFTOS
from tests.features import ROOT
from tests.network.namespaces import Switch, inside
from tests.network.sites import MEMBERS, Site
from tests.waiting import wait_until

CLIENTS = "a1"
API = "https://127.0.0.1:4001"
ETCD = "https://127.0.0.1:2379"
NAME = "members.test"
PROXY_NAME = "raftos.example"
DEFAULTS = """
global
    maxconn 500
defaults
    mode tcp
    balance roundrobin
    timeout connect 2s
    timeout client 5m
    timeout server 5m
    option httpchk GET /readyz
    default-server check check-ssl verify none port 4001 inter 1s fall 2 rise 1
"""
PASSWORD = "a password for etcd"
PREPARE = f"""
import pathlib, raftos
with raftos.Client() as client:
    client.files.mkdir("/shared")
    client.access.put_user("app", "user", password="{PASSWORD}", policies=["unrestricted"])
    pathlib.Path("ca.pem").write_text(client.access.authority())
    keys = client.access.s3_keys()
    print(keys.access_key, keys.secret_key)
"""


def recipe(heading):
    """Return the configuration under a heading of the installation guide."""
    section = (ROOT / "docs/operations/install.md").read_text().partition(f"### {heading}\n")[2]
    return re.search("```text\n(.*?)```", section, re.DOTALL)[1]


class BalancedSite(Site):
    def __init__(self, folder, switch, stack):
        super().__init__(folder, switch)
        self._stack = stack
        self.wrapper = ("env", "RAFTOS_ETCD_LISTEN=0.0.0.0:2379", f"RAFTOS_NAMES={PROXY_NAME}")
        self.variables = {
            "PATH": os.environ["PATH"],
            "RAFTOS_HOME": str(folder / CLIENTS),
            "RAFTOS_ENDPOINTS": API,
        }

    def start_balancer(self, *, fails_open):
        """Start the manual's HAProxy, or one that only checks readiness, as a Kubernetes Service does."""
        lines = [DEFAULTS]
        for port in (4001, 2379):
            if fails_open:
                text = self.with_addresses(recipe("HAProxy"), port).replace("bind :4001", f"bind :{port}")
                lines.append(re.sub(r"\b(raftos|alive)\b", rf"\g<1>{port}", text))
            else:
                lines += [f"listen port{port}", f"    bind 127.0.0.1:{port}"]
                lines += [f"    server {name} {self.switch.address(name)}:{port}" for name in MEMBERS]
        config = self.folder / "haproxy.cfg"
        config.write_text("\n".join(lines) + "\n")
        self.launch("haproxy", "haproxy", "-db", "-f", config)

    def with_addresses(self, text, port):
        """Replace the manual's names of the members."""
        text = text.replace("default-server check", "default-server port 4001 check")
        for number, name in enumerate(MEMBERS, 1):
            text = text.replace(f"db{number}:4001", f"{self.switch.address(name)}:{port}")
        return text

    def prepare_s3(self):
        """Create the bucket `shared` and the user `app`, and give later programs the keys and the CA."""
        access_key, secret_key = self.output_of(sys.executable, "-c", PREPARE).split()
        self.variables |= {
            "AWS_ACCESS_KEY_ID": access_key,
            "AWS_SECRET_ACCESS_KEY": secret_key,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CA_BUNDLE": str(self.folder / "ca.pem"),
            "SSL_CERT_FILE": str(self.folder / "ca.pem"),
            "HOME": str(self.folder),
        }

    def launch(self, name, *command):
        """Start a program on the clients' host. Its output goes to the file `output` of the result."""
        output = self.folder / f"{name}.out"
        with output.open("w") as file, inside(self.switch.namespace(CLIENTS)):
            process = subprocess.Popen(command, env=self.variables, cwd=self.folder, stdout=file, stderr=file)
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)
        process.output = output
        return process

    def output_of(self, *command):
        process = self.launch("command", *command)
        assert process.wait(90) == 0, process.output.read_text()
        return process.output.read_text()

    def put_at_name(self):
        """Run `kv put` at a name that has all members' addresses, with n1's first."""
        hosts = self.folder / "hosts"
        hosts.write_text("".join(f"{self.switch.address(name)} {NAME}\n" for name in MEMBERS))
        script = f'mount --bind "$1" /etc/hosts && exec "$2" kv put a 1 --endpoint https://{NAME}:4001'
        self.output_of("unshare", "--mount", "sh", "-c", script, "sh", hosts, RAFTOS)

    def wait_until_healthy(self):
        def is_healthy():
            return not json.loads(self.run("n1", "status", "-o", "json", check=False))["blockers"]

        wait_until("all members are healthy", is_healthy, 120)

    @contextmanager
    def cut_off(self, name, others=MEMBERS):
        for other in others:
            self.switch.drop(name, other)
            self.switch.drop(other, name)
        try:
            yield
        finally:
            self.switch.heal()

    @contextmanager
    def outage(self):
        """Cut all members off from each other."""
        with self.cut_off("n1"), self.cut_off("n2"):
            yield

    def close(self):
        for name in list(self.daemons):
            self.power_off(name)


@contextmanager
def balanced_site(folder, *, fails_open=True):
    with Switch([*MEMBERS, CLIENTS]) as switch, ExitStack() as stack:
        site = BalancedSite(folder, switch, stack)
        stack.callback(site.close)
        site.create()
        site.wait_until_healthy()
        site.variables["RAFTOS_TOKEN"] = site.run("n1", "token", "create", "--role", "admin")
        site.start_balancer(fails_open=fails_open)
        yield site


def count(process, outcome):
    """Return how many of a running program's rounds have printed `outcome`."""
    text = process.output.read_text()
    assert process.poll() is None, text[-2000:]
    return sum(line.startswith(outcome) for line in text.splitlines())


def wait_for_rounds(programs, rounds, outcome="served"):
    targets = {program: count(program, outcome) + rounds for program in programs}
    for program, target in targets.items():
        wait_until(
            f"{program.output.stem} prints {outcome!r}",
            lambda p=program, t=target: count(p, outcome) >= t,
            90,
        )
