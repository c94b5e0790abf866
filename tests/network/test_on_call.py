"""Faults of real daemons under writes, judged by a live Prometheus with the shipped rules.

The tests share one cluster and run in order: the last one queries the history of the others.
"""

import json
import math
import threading
import time
from contextlib import ExitStack, contextmanager, suppress

import pytest

from raftos.errors import Unavailable
from tests.cluster.harness import disks
from tests.cluster.harness.shim import Shim, compiled
from tests.deploy.monitoring import expect, panel_queries, prometheus, query, series
from tests.network.namespaces import inside, network_cluster
from tests.unit.agent.nvidia_smi import install_nvidia_smi
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(400)]

SPEEDUP = 4
"""A member may take 15 s to restart, instead of a minute."""
LIMIT_S = 120


class Site:
    """Three members with their own networks and disks, and their Prometheus."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.url = ""
        library = compiled(cluster.directory)
        self.shims = {
            each.name: Shim(cluster.directory / f"{each.name}.control", self.disk(each), library)
            for each in cluster.members
        }

    def disk(self, member):
        return self.cluster.dev.home(member).data

    def start(self, *members):
        for member in members:
            with pytest.MonkeyPatch.context() as patch:
                for name, value in self.shims[member.name].environment.items():
                    patch.setenv(name, value)
                self.cluster.spawn(member)
        for member in members:
            # Bypass the proxy: its reset before a handshake makes Python 3.11's `ssl` leak the socket.
            with inside(self.cluster.switch.namespace(member.name)):
                self.cluster.wait_ready(member)

    def run(self, *arguments):
        result = self.cluster.cli(*arguments)
        assert result.exit_code == 0, result.output
        return result.stdout

    def wait_for(self, expression):
        wait_until(expression, lambda: query(self.url, expression), LIMIT_S, poll_s=0.5)

    def wait_for_check(self, flag):
        wait_until(flag, lambda: self.cluster.cli("status", flag).exit_code == 0, LIMIT_S, poll_s=0.5)

    def wait_for_alert(self, name):
        """Wait until the alert fires, and every other pending alert has fired or ended."""
        self.wait_for(f'ALERTS{{alertname="{name}", alertstate="firing"}}')
        self.wait_for('absent(ALERTS{alertstate="pending"})')

    @contextmanager
    def fires(self, *expected):
        """Assert which (alert, member) pairs fire from now until the cluster has recovered from the block."""
        began_s = time.monotonic()
        yield
        self.wait_for("absent(ALERTS)")
        self.wait_for_check("--check")
        elapsed_s = int(time.monotonic() - began_s)
        fired = series(self.url, f'max_over_time(ALERTS{{alertstate="firing"}}[{elapsed_s}s])')
        labels = [each["metric"] for each in fired]
        assert [(each["alertname"], each.get("node", each.get("link"))) for each in labels] == list(expected)

    def wait_for_log(self, member, event, alarm):
        wanted = {"event": event, "alarm": alarm, "node": member.name}

        def is_logged():
            lines = self.cluster.log(member).split("\n")[:-1]
            return any(wanted.items() <= json.loads(line).items() for line in lines)

        wait_until(f"the log has {wanted}", is_logged, poll_s=0.5)


@contextmanager
def writing(cluster):
    stop = threading.Event()

    def write(client):
        while not stop.wait(0.1):
            with suppress(Unavailable):
                client.kv.put("load", b"x" * 100)

    with cluster.client() as client:
        thread = threading.Thread(target=write, args=(client,))
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("on-call")
    with pytest.MonkeyPatch.context() as patch, ExitStack() as mounts:
        patch.setenv("RAFTOS_DEV_TLS", "1")
        install_nvidia_smi(folder, patch, "echo 'GPU-1, 40, 1024, 4096, 55, [N/A]'")
        with network_cluster(folder, 3) as cluster:
            cluster.connect_apis()
            site = Site(cluster)
            for member in cluster.members:
                mounts.enter_context(disks.mounted(site.disk(member), "size=256m"))
            site.start(*cluster.members)
            cluster.settle()
            token = site.run(
                "token", "create", "--role", "viewer", "--policy", "monitor", "--name", "prometheus"
            )
            (folder / "token").write_text(token)
            (folder / "ca.pem").write_text(site.run("token", "ca"))
            targets = [each.endpoint.removeprefix("https://") for each in cluster.members]
            with prometheus(folder, targets, SPEEDUP) as site.url, writing(cluster):
                expect(site.url, "sum(raftos_ready)", 3)
                yield site


def test_rolling_restarts_fire_nothing(site):
    """Three rounds, as in a rotation of the cluster secret."""
    with site.fires():
        for member in list(site.cluster.members) * 3:
            site.wait_for_check("--check-members")
            site.cluster.stop(member)
            site.start(member)


def test_full_disk(site):
    member = site.cluster.followers()[0]
    with site.fires(("RaftosDiskFull", member.name)):
        disks.fill(site.disk(member) / "filler")
        site.wait_for_log(member, "alarm began", "DISK_FULL")
        site.wait_for(f'raftos_node_alarm{{alarm="STORE_FULL", node="{member.name}"}} offset 5s')
        site.wait_for_alert("RaftosDiskFull")
        disks.resize(site.disk(member), "1g")
    site.wait_for_log(member, "alarm ended", "DISK_FULL")


def test_slow_disk(site):
    member = site.cluster.followers()[1]
    [sync_time] = panel_queries()["Journal sync time, mean"]
    with site.fires(("RaftosSlowDisk", member.name)):
        site.shims[member.name].delay_syncs(300)
        site.wait_for_alert("RaftosSlowDisk")
        [slowest] = series(site.url, f"topk(1, {sync_time})")
        site.shims[member.name].heal()
    assert slowest["metric"] == {"node": member.name}
    site.wait_for_log(member, "alarm ended", "SLOW_DISK")


def test_one_way_partition_of_the_leader(site):
    member = site.cluster.leader()
    with site.fires(("RaftosPartitioned", member.name)):
        for other in site.cluster.followers():
            site.cluster.drop(member, other)
        site.wait_for_alert("RaftosPartitioned")
        site.cluster.heal()


def test_one_way_partition_between_followers(site):
    one, other = site.cluster.followers()
    with site.fires(("RaftosNoLink", f"{one.name} and {other.name}")):
        site.cluster.drop(other, one)
        site.wait_for_alert("RaftosNoLink")
        site.cluster.heal()


def test_crash_loop(site):
    member = site.cluster.leader()
    with site.fires(("RaftosRestarting", member.name)):
        for _ in range(3):
            site.cluster.kill(member)
            site.start(member)
        site.wait_for_alert("RaftosRestarting")
        site.wait_for_check("--check")
        report = site.run("doctor")
    assert f"RESTARTS {member.name}" in report
    assert "3 of them after a crash" in " ".join(report.split())


def test_repeated_elections(site):
    def is_reported_after_transfer():
        site.run("leader", "transfer", site.cluster.followers()[0].name)
        return query(site.url, 'raftos_warning{warning="ELECTIONS"}')

    wait_until("a member warns", is_reported_after_transfer, LIMIT_S, poll_s=2)
    site.wait_for_alert("RaftosElections")
    assert "ELECTIONS" in site.run("doctor")


def test_each_panel_has_data(site):
    site.run("task", "submit", "--wait", "--", "true")
    site.run("task", "submit", "--cpu", "900", "--", "true")
    site.run("service", "run", "idle", "--cpu", "0.1", "--wait", "--", "sleep", "200")

    def has_data(expression):
        return any(map(math.isfinite, query(site.url, f"max_over_time(({expression})[30m:5s])")))

    for title, expressions in panel_queries().items():
        for each in expressions:
            wait_until(f"{title}: {each}", lambda each=each: has_data(each), 60, poll_s=1)
