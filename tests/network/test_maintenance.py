"""The manual's procedures on every member in turn, as scripts that wait only for one check.

That is `status --check-members`, or `/readyz` as in Kubernetes. The members run as in the systemd recipe. The
links or the cold disks are so slow that a refill takes half a minute.
TEST_RELEASE=COMMIT runs a release instead of this version.
"""

import itertools
import json
import os
import random
import secrets
import shutil
import ssl
import subprocess
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from http.client import HTTPSConnection

import pytest

from raftos.client import Client
from raftos.errors import NoSpace, Unavailable
from tests.cluster.harness import disks
from tests.cluster.harness.lines import Exchange
from tests.cluster.harness.shim import Shim, compiled
from tests.compat.releases import CURRENT, RELEASED, build
from tests.network.namespaces import Switch, inside
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(900)]

FIRST_HOSTS, NEW_HOSTS = ("a", "b", "c"), ("d", "e", "f")
FOLDERS = {"/two": 2, "/three": 3}
FILES, FILE_BYTES, LINK_BYTES_PER_S = 20, 500_000, 800_000
API_PORT = 4001
PEER_PORT = 4002
PEER_DELAY_S = 0.25
"""Each way, so that every report misses a poll of 300 ms."""
DELAYED_S = 5
"""For how long a new voter must stay unready: the leader assigns no replica to one that misses its polls."""
WAIT_S = 180
TIERED_FILE_BYTES = 5_000_000
"""The files with three copies, which no other member can take over, must not fit on a hot disk."""
COLD_SYNC_MS = 150


class Site:
    def __init__(self, switch, folder, installation):
        self.switch, self.folder, self.installation = switch, folder, installation
        self.members = list(FIRST_HOSTS)
        self.daemons, self.stored = {}, {}
        self.spare_hosts = iter(NEW_HOSTS)
        (folder / "secret").write_text(secrets.token_hex(32))
        (folder / "secret").chmod(0o600)

    def environment(self, host):
        return {
            **{name: value for name, value in os.environ.items() if not name.startswith("RAFTOS_")},
            "RAFTOS_HOME": str(self.folder / host),
            "RAFTOS_SECRET_FILE": str(self.folder / "secret"),
            "RAFTOS_SEEDS": ",".join(map(self.switch.address, self.members)),
            "RAFTOS_TASKS": "false",
        }

    def start(self, host, **variables):
        words = ["start", "--name", host, "--advertise", self.switch.address(host)]
        with (self.folder / f"{host}.log").open("ab") as log, inside(self.switch.namespace(host)):
            self.daemons[host] = subprocess.Popen(
                [self.installation.bin / "raftos", *words],
                env=self.environment(host) | variables,
                cwd=self.folder,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def stop(self, host):
        self.daemons[host].terminate()
        self.daemons[host].wait(60)

    def kill(self, host):
        self.daemons[host].kill()
        self.daemons[host].wait(60)

    def close(self):
        for host in self.daemons:
            self.kill(host)

    def run(self, *words, host="client"):
        with inside(self.switch.namespace(host)):
            return subprocess.run(
                [self.installation.bin / "raftos", *words],
                env=self.environment(host),
                cwd=self.folder,
                capture_output=True,
                check=False,
                text=True,
                timeout=WAIT_S,
            )

    def ok(self, *words, host="client"):
        done = self.run(*words, host=host)
        assert done.returncode == 0, (words, done.stderr)
        return done

    def wait_for_check(self):
        deadline = time.monotonic() + WAIT_S
        while (done := self.run("status", "--check-members")).returncode:
            assert time.monotonic() < deadline, (done.stdout, done.stderr, self.run("fs", "fsck").stdout)
            time.sleep(1)

    def is_ready(self, host):
        return not self.unready_reason(host)

    def unready_reason(self, host):
        unverified = ssl.create_default_context()
        unverified.check_hostname = False
        unverified.verify_mode = ssl.CERT_NONE
        probe = HTTPSConnection(self.switch.address(host), API_PORT, timeout=5, context=unverified)
        with inside(self.switch.namespace("client")), closing(probe), suppress(OSError):
            probe.request("GET", "/readyz")
            response = probe.getresponse()
            return "" if response.status == 200 else response.read().decode()
        return "no response"

    def wait_for_readiness(self):
        deadline = time.monotonic() + WAIT_S
        while any(reasons := [self.unready_reason(host) for host in self.members]):
            assert time.monotonic() < deadline, reasons
            time.sleep(0.1)

    def bootstrap(self):
        for host in FIRST_HOSTS:
            self.start(host)
        self.wait_for_check()
        for folder, copies in FOLDERS.items():
            self.ok("fs", "mkdir", folder)
            self.ok("fs", "set", folder, "--copies", str(copies))

    def check_files(self):
        assert json.loads(self.run("fs", "fsck", "-o", "json").stdout)["lost_versions"] == 0
        with self.client() as client:
            assert [path for path, content in self.stored.items() if client.files.cat(path) != content] == []

    def member_count(self):
        nodes = json.loads(self.run("status", "-o", "json").stdout)["nodes"]
        return sum(node["role"] in {"leader", "follower"} for node in nodes)

    def limit_links(self):
        """Limit only the responses between members, so that their Raft messages arrive in time."""
        for host in (*FIRST_HOSTS, *NEW_HOSTS):
            self.switch.limit(host, API_PORT, LINK_BYTES_PER_S)

    @contextmanager
    def client(self):
        """Its thread stays in the client's namespace."""
        with inside(self.switch.namespace("client")), pytest.MonkeyPatch.context() as patch:
            hosts = ",".join(map(self.switch.address, (*self.members, *NEW_HOSTS)[:4]))
            for name, value in (self.environment("client") | {"RAFTOS_SEEDS": hosts}).items():
                patch.setenv(name, value)
            with Client(timeout_s=60) as client:
                client.status()
                yield client

    def upload(self, client, name, size_bytes):
        for folder in FOLDERS:
            content = random.Random(f"{folder}/{name}").randbytes(size_bytes)
            client.files.put(f"{folder}/{name}", content)
            self.stored[f"{folder}/{name}"] = content

    @contextmanager
    def uploads(self, client):
        is_over = threading.Event()

        def repeat():
            for number in itertools.count():
                if is_over.wait(0.3):
                    return
                try:
                    self.upload(client, f"steady-{number}", (3_000, 20_000)[number % 2])
                except Unavailable:  # With two copies, both replica nodes must respond.
                    continue

        (thread := threading.Thread(target=repeat)).start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()


class TieredSite(Site):
    """Each member's hot disk holds about half of its replicas."""

    def __init__(self, switch, folder, installation):
        super().__init__(switch, folder, installation)
        library = compiled(folder)
        self.shims = {host: Shim(folder / f"{host}.shim", self.cold(host), library) for host in FIRST_HOSTS}

    def cold(self, host):
        return self.folder / f"{host}-cold"

    def start(self, host):
        super().start(host, RAFTOS_COLD_DIR=str(self.cold(host)), **self.shims[host].environment)

    def try_upload(self, client, name):
        with suppress(NoSpace):  # Until chunks have moved to the cold disks.
            self.upload(client, name, TIERED_FILE_BYTES)
            return True
        return False


class EncryptedSite(TieredSite):
    def environment(self, host):
        return super().environment(host) | {"RAFTOS_ENCRYPTION_KEY_FILE": str(self.folder / "key")}


def installation_under_test(folder):
    release = os.environ.get("TEST_RELEASE")
    return build(release, folder / "release") if release else CURRENT


def restart(site, host):
    site.stop(host)
    site.start(host)


def upgrade(site, host):
    site.installation = CURRENT
    restart(site, host)


def reboot(site, host):
    site.stop(host)
    time.sleep(12)  # Long enough for its replicas to be assigned to the others.
    site.start(host)


def rejoin(site, host):
    site.stop(host)
    site.ok("start", "--rejoin", "--offline", "--data-dir", site.folder / host / "member", host=host)
    site.start(host)


def replace_disk(site, host):
    site.kill(host)
    shutil.rmtree(site.folder / host)
    site.start(host)


def replace_host(site, host):
    site.kill(host)
    site.start(new := next(site.spare_hosts), RAFTOS_REMOVE_DEAD_VOTERS="true")
    site.members[site.members.index(host)] = new


def replace_host_by_hand(site, host):
    site.kill(host)
    site.start(new := next(site.spare_hosts))
    site.ok("node", "remove", host, "--yes")
    site.members[site.members.index(host)] = new


def add_and_remove(site, host):
    site.start(new := next(site.spare_hosts))
    wait_until("it votes", lambda: site.member_count() == 4, WAIT_S)
    removal = site.ok("node", "remove", host, "--yes")
    site.members[site.members.index(host)] = new
    site.kill(host)
    assert "placement groups" in removal.stderr


PROCEDURES = (
    restart, upgrade, reboot, rejoin, replace_disk, replace_host, replace_host_by_hand, add_and_remove,
)  # fmt: skip


@pytest.mark.parametrize(
    ("procedure", "wait"),
    [*((each, Site.wait_for_check) for each in PROCEDURES), (replace_disk, Site.wait_for_readiness)],
)
def test_procedure_on_every_member_loses_no_file(tmp_path, procedure, wait):
    release = RELEASED[-1] if procedure is upgrade else os.environ.get("TEST_RELEASE")
    installation = build(release, tmp_path / "release") if release else CURRENT
    with Switch((*FIRST_HOSTS, *NEW_HOSTS, "client")) as switch, ExitStack() as stack:
        site = Site(switch, tmp_path, installation)
        stack.callback(site.close)
        site.bootstrap()
        with site.client() as client:
            for number in range(FILES):
                site.upload(client, f"first-{number}", FILE_BYTES)
            site.limit_links()
            with site.uploads(client):
                site.wait_for_check()
                for host in FIRST_HOSTS:
                    procedure(site, host)
                    wait(site)
        switch.heal()
        assert site.member_count() == 3
        site.check_files()
        assert len(site.stored) > 2 * FILES + 10


def start_before_cold_disk(site, host):
    with disks.mounted(site.cold(host), "ro"):
        site.start(host)
        wait_until(
            "the hot disk is full", lambda: "STORE_FULL" in site.run("status", "-o", "json").stdout, WAIT_S
        )
        time.sleep(5)
        assert not site.is_ready(host), site.run("fs", "fsck").stdout


@pytest.mark.parametrize("replaced", ["both", "hot"])
def test_replacing_disks_with_a_slow_cold_tier_on_readiness_loses_no_file(tmp_path, replaced):
    installation = installation_under_test(tmp_path)
    with Switch((*FIRST_HOSTS, *NEW_HOSTS, "client")) as switch, ExitStack() as stack:
        site = TieredSite(switch, tmp_path, installation)
        for host in FIRST_HOSTS:
            stack.enter_context(disks.mounted(tmp_path / host, "size=96m"))
            stack.enter_context(disks.mounted(site.cold(host), "size=400m"))
        stack.callback(site.close)
        site.bootstrap()
        with site.client() as client:
            for number in range(FILES):
                wait_until("the upload fits", partial(site.try_upload, client, number), WAIT_S)
        site.wait_for_check()
        for shim in site.shims.values():
            shim.delay_syncs(COLD_SYNC_MS)
        for host in FIRST_HOSTS:
            site.kill(host)
            shutil.rmtree(tmp_path / host / "member")
            if replaced == "both":
                shutil.rmtree(*site.cold(host).iterdir())
            if (replaced, host) == ("hot", FIRST_HOSTS[0]):
                start_before_cold_disk(site, host)
            else:
                site.start(host)
            site.wait_for_readiness()
        site.check_files()
        assert [len(list(site.cold(host).iterdir())) for host in FIRST_HOSTS] == [1, 1, 1]


def test_replacing_disks_beside_delayed_peers_on_readiness_loses_no_file(tmp_path):
    installation = installation_under_test(tmp_path)
    with (
        Switch((*FIRST_HOSTS, *NEW_HOSTS, "client")) as switch,
        Exchange(1) as exchange,
        ExitStack() as stack,
    ):
        lines = [switch.intercept(host, PEER_PORT, exchange) for host in FIRST_HOSTS]
        site = Site(switch, tmp_path, installation)
        stack.callback(site.close)
        site.bootstrap()
        with site.client() as client:
            for number in range(FILES):
                site.upload(client, number, FILE_BYTES // 4)
        site.wait_for_check()
        site.limit_links()
        for host in FIRST_HOSTS:
            delay(lines, PEER_DELAY_S)
            replace_disk(site, host)
            wait_until("it votes", partial(is_unready_for, site, host, "with a new disk"), WAIT_S)
            stay_unready(site, host, DELAYED_S)
            delay(lines, 0)
            site.wait_for_readiness()
        switch.heal()
        site.check_files()


def test_encrypted_member_with_a_new_hot_disk_is_unready_until_its_old_cold_directory_goes(tmp_path):
    installation = installation_under_test(tmp_path)
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text(secrets.token_hex(32))
    with Switch((*FIRST_HOSTS, *NEW_HOSTS, "client")) as switch, ExitStack() as stack:
        site = EncryptedSite(switch, tmp_path, installation)
        cold_disks = {}
        for host in FIRST_HOSTS:
            stack.enter_context(disks.Image(tmp_path / host, size="112M"))
            cold_disks[host] = stack.enter_context(disks.Image(site.cold(host), size="400M"))
        stack.callback(site.close)
        site.bootstrap()
        with site.client() as client:
            for number in range(FILES):
                wait_until("the upload fits", partial(site.try_upload, client, number), WAIT_S)
        site.wait_for_check()
        for host in FIRST_HOSTS:
            site.kill(host)
            shutil.rmtree(tmp_path / host / "member")
            [locked] = site.cold(host).glob("raftos-cold-*")
            disks.fill(locked / "more-chunks", spare_bytes=90_000_000)
            cold_disks[host].reboot()
            site.start(host)
            wait_until("it names the directory", partial(is_unready_for, site, host, locked.name), WAIT_S)
            stay_unready(site, host, 10)
            shutil.rmtree(locked)
            site.wait_for_readiness()
        site.check_files()


def delay(lines, delay_s):
    for line in lines:
        line.there.delay_s = delay_s
        line.back.delay_s = delay_s


def stay_unready(site, host, duration_s):
    for _ in range(duration_s):
        time.sleep(1)
        assert not site.is_ready(host)


def is_unready_for(site, host, cause):
    reason = site.unready_reason(host)
    assert reason, "it is ready without its files"
    return cause in reason
