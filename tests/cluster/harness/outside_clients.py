"""Programs that are set up once, as the manual says, and reach a cluster from a new process each time."""

import json
import os
import shutil
import subprocess
from contextlib import suppress
from urllib.request import ProxyHandler, build_opener

from tests.company_ca import NAME
from tests.compat.releases import CURRENT
from tests.ports import free_port
from tests.waiting import wait_until

PASSWORD = "a long password"
TIMEOUT_S = 120
SDK = "import raftos; raftos.Client(timeout_s=60).kv.put('sdk', '1')"
BOTO3 = "import boto3; boto3.client('s3').list_buckets()"
CHROMIUM = (
    "chromium --headless --no-sandbox --disable-gpu --disable-quic --no-first-run --no-proxy-server "
    "--disable-background-networking --disable-component-update --disable-sync --dump-dom"
)


class OutsideClients:
    """They use one member, by its address and by the name of the owner's certificate."""

    def __init__(self, folder, cluster, member, company, released):
        self._folder = folder
        self._member = member
        self._released = released
        self._company = company
        self._ca_file = folder / "ca.pem"
        (folder / "hosts").write_text(f"127.0.0.1 localhost {NAME}\n")
        assert (
            cluster.cli(
                "user", "put", "ann", "--role", "user", "--policy", "unrestricted", stdin=PASSWORD.encode()
            ).exit_code
            == 0
        )
        with cluster.client() as client:
            self.token = client.access.create_token("user", policies=["unrestricted"], name="shop").token
        # Without --yes: the system's roots verify the member.
        self.run(
            CURRENT.bin / "raftos", "login", f"{NAME}:{member.api_port}", "--user", "ann", stdin=PASSWORD
        )
        shutil.copytree(folder / "daily", folder / "unused")
        self.run(released.bin / "raftos", "login", member.endpoint, "--token", self.token, home="released")
        self._trust_in_browser("public", company.root_file)
        self.renew()

    def renew(self):
        """Do what the clients with a CA file, and those of the release, need between two rotations."""
        self._ca_file.write_text(self.run(CURRENT.bin / "raftos", "token", "ca"))
        self._trust_in_browser("private", self._ca_file)
        self.run(self._released.bin / "python", "-c", SDK, home="released")

    def check(self):
        self.run_with_token(CURRENT, self.token)
        self.run(CURRENT.bin / "raftos", "kv", "put", "cli", "1")
        self.run(CURRENT.bin / "python", "-c", SDK, home=self._copy_of("unused"))
        self.run(self._released.bin / "python", "-c", SDK, home=self._copy_of("released"))
        self._check_others(NAME, "public")
        self._check_others("127.0.0.1", "private", "--cacert", self._ca_file)
        self._check_prometheus()

    def check_s3(self):
        """New S3 keys work under the owner's name, with the roots that boto3 is given for every server."""
        url = f"https://{NAME}:{self._member.api_port}"
        printed = self.run(
            CURRENT.bin / "raftos", "token", "show", "--s3", "-o", "json", RAFTOS_ENDPOINTS=url
        )
        variables = json.loads(printed)
        assert variables["AWS_ENDPOINT_URL_S3"] == url
        assert "AWS_CA_BUNDLE" not in variables
        self.run(CURRENT.bin / "python", "-c", BOTO3, REQUESTS_CA_BUNDLE=self._company.root_file, **variables)

    def run_with_token(self, installation, token):
        variables = {"RAFTOS_TOKEN": token, "RAFTOS_ENDPOINTS": self._member.endpoint}
        self.run(installation.bin / "python", "-c", SDK, home="none", **variables)

    def run(self, *argv, home="daily", stdin="", **variables):
        with self._start(*argv, home=home, **variables) as process:
            try:
                output, errors = process.communicate(stdin, TIMEOUT_S)
            finally:
                process.kill()
        assert process.returncode == 0, errors
        return output

    def _start(self, *argv, home, **variables):
        """Start a program on a host that resolves the owner's name, and has the company's root."""
        script = 'mount --bind hosts /etc/hosts && exec "$@"'
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": self._folder / home,
            "RAFTOS_HOME": self._folder / home,
            "SSL_CERT_FILE": self._company.root_file,
        }
        return subprocess.Popen(
            ["unshare", "-Urm", "sh", "-c", script, "-", *argv],
            cwd=self._folder,
            env=environment | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def _copy_of(self, home):
        """A context saves the CA that it learns, and the original must not."""
        shutil.copytree(self._folder / home, self._folder / "copy", dirs_exist_ok=True)
        return "copy"

    def _check_others(self, host, home, *options):
        url = f"https://{host}:{self._member.api_port}"
        header = f"Authorization: Bearer {self.token}"
        assert "shop" in self.run("curl", "-fsS", *options, "-H", header, f"{url}/v1/whoami")
        etcd = ("--endpoints", f"https://{host}:{self._member.etcd_port}", "--user", f"ann:{PASSWORD}")
        self.run("etcdctl", *etcd, *options, "--dial-timeout=60s", "--command-timeout=60s", "put", "a", "1")
        only_local = f"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE {host}"
        assert '"alive"' in self.run(*CHROMIUM.split(), only_local, f"{url}/livez", home=home)

    def _trust_in_browser(self, home, root_file):
        database = self._folder / home / ".pki" / "nssdb"
        shutil.rmtree(self._folder / home, ignore_errors=True)
        database.mkdir(parents=True)
        self.run("certutil", "-d", f"sql:{database}", "-N", "--empty-password")
        self.run("certutil", "-d", f"sql:{database}", "-A", "-t", "C,,", "-n", "root", "-i", root_file)

    def _check_prometheus(self):
        jobs = [
            {
                "job_name": host,
                "scheme": "https",
                "scrape_interval": "3s",
                "authorization": {"credentials": self.token},
                "tls_config": trust,
                "static_configs": [{"targets": [f"{host}:{self._member.api_port}"]}],
            }
            for host, trust in ((NAME, {}), ("127.0.0.1", {"ca_file": str(self._ca_file)}))
        ]
        (self._folder / "prometheus.yml").write_text(json.dumps({"scrape_configs": jobs}))
        address = f"127.0.0.1:{free_port()}"
        options = ("--config.file=prometheus.yml", "--storage.tsdb.path=series", "--log.level=error")
        opener = build_opener(ProxyHandler({}))

        def are_both_up():
            with suppress(OSError), opener.open(f"http://{address}/api/v1/targets", timeout=10) as response:
                return [each["health"] for each in json.load(response)["data"]["activeTargets"]] == ["up"] * 2
            return False

        with self._start("prometheus", *options, f"--web.listen-address={address}", home="none") as process:
            try:
                wait_until("Prometheus scrapes both names", are_both_up, TIMEOUT_S)
            finally:
                process.kill()
