"""The systemd recipe on three kernels: an upgrade from the last release, power cuts, a partition and reboots.

The commands are those of the manual, and the daemons have their default timeouts. No host gets any repair.
"""

import time
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path

import pytest

from raftos import AsyncClient, Client
from raftos.errors import Unavailable
from raftos.levels import LEVEL
from tests import daemon_logs
from tests.cluster.harness.agents import needs_root
from tests.deploy.containers import LAST_RELEASE
from tests.deploy.kernel_guests import FILESYSTEMS, LIMIT_S, run_on, running_guests
from tests.deploy.kernel_root import NEW_CLONE
from tests.deploy.kernel_work import FINISH_FILE, PAUSE_S, Clients, Job
from tests.deploy.recipe import recipe_blocks, upgrade_block
from tests.deploy.tools import output
from tests.waiting import wait_until
from tools import console

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600), needs_root]
RECIPE = recipe_blocks("install.md", "Three hosts with systemd")
PACKAGES, SECRET, MEMBERS, CHECK, AGENTS, DEFAULTS = RECIPE[:6]
VARIABLES = CHECK.splitlines(keepends=True)[0]
BOOT_ID = "/proc/sys/kernel/random/boot_id"


class Site:
    """The installed cluster, as an admin sees it from another host. It serves as a `Workload`'s cluster."""

    def __init__(self, guests, directory, token):
        self.members = guests
        self.directory = directory
        self.endpoints = [guest.endpoint for guest in guests]
        self._token = token

    def client(self, timeout_s=120):
        return Client(self.endpoints, token=self._token, timeout_s=timeout_s)

    def async_client(self, endpoints, timeout_s):
        return AsyncClient(endpoints, token=self._token, timeout_s=timeout_s)

    def run(self, script):
        """Run a script with this version's command line, outside the guests."""
        environment = console.environment(self.directory / "home") | {
            "RAFTOS_ENDPOINTS": ",".join(self.endpoints),
            "RAFTOS_TOKEN": self._token,
        }
        return output("timeout", "--foreground", str(LIMIT_S), "bash", "-ec", script, environment=environment)

    def wait_for_status(self, what, condition):
        """Return the first status that meets the condition."""
        status = None

        def holds():
            nonlocal status
            try:
                status = client.status()
            except Unavailable:
                return False
            return condition(status)

        with self.client(timeout_s=10) as client:
            try:
                wait_until(what, holds, LIMIT_S, PAUSE_S)
            except AssertionError as error:
                error.add_note(str(status))
                raise
        return status

    def settle(self):
        return self.wait_for_status("three voters and three agents are healthy", is_healthy)

    def leader(self):
        name = self.settle().leader
        return next(guest for guest in self.members if guest.name == name)


def is_healthy(status):
    roles = sorted(node.role for node in status.nodes if node.state == "alive")
    is_complete = roles == ["agent", "agent", "agent", "follower", "follower", "leader"]
    return is_complete and not status.alarms and not status.blockers


def versions(status):
    return {node.version for node in status.nodes}


def check_separation(guests):
    script = f"cat {BOOT_ID}; findmnt -no FSTYPE -T /var/lib; findmnt -no FSTYPE /sys/fs/cgroup"
    boot_ids, filesystems, cgroups = zip(*map(str.split, run_on(guests, script)), strict=True)
    assert len({*boot_ids, Path(BOOT_ID).read_text().strip()}) == 4
    assert filesystems == tuple(FILESYSTEMS.values())
    assert set(cgroups) == {"cgroup2"}


def install(guests, directory):
    """Follow steps 2 and 3 of the recipe. The guests' disks already have the result of step 1."""
    db1 = guests[0]
    db1.run(SECRET)
    run_on(guests, MEMBERS)
    db1.run(CHECK)
    run_on(guests, VARIABLES + AGENTS)
    token = db1.run(VARIABLES + "raftos token create --role admin --name desk")
    site = Site(guests, directory, token.strip())
    site.run(DEFAULTS)
    assert versions(site.settle()) == {LAST_RELEASE}
    return site


def upgrade(site):
    site.run(upgrade_block("backup create").replace("/mnt/backup", str(site.directory / "backup")))
    restart, wait = upgrade_block("systemctl restart").splitlines()
    leader = site.leader()
    for guest in sorted(site.members, key=lambda each: each is leader):
        guest.run(f"cd /{NEW_CLONE}\n{upgrade_block('pip install')}{restart}")
        site.run(wait)
    run_on(site.members, "systemctl restart raftos-agent")
    site.wait_for_status("all are upgraded", lambda status: versions(status) == {version("raftos-cluster")})
    site.wait_for_status("the level is enabled", lambda status: status.level == LEVEL)


@contextmanager
def without_power(*guests):
    """Cut the power during the block. A control file shows that the cut drops what was not synced."""
    control = f"/srv/control-{time.time_ns()}"
    run_on(guests, f"echo synced >{control}; sync {control} /srv; echo unsynced >>{control}")
    for guest in guests:
        guest.cut_power()
    for guest in guests:
        guest.wait_until_off()
    yield
    boot(*guests)
    for content in run_on(guests, f"cat {control}"):
        assert content.rstrip("\0") == "synced\n"  # ext4 may have stored the new size without the data.


@contextmanager
def uninterrupted_job(admin, site):
    """Run a job throughout the block, and check that its first attempt then succeeds."""
    signal_file = "/srv/continue"
    script = site.directory / "wait.sh"
    script.write_text(f"until test -e {signal_file}; do sleep 2; done\n")
    job_id = admin.jobs.submit(script).id
    wait_until("the job runs", lambda: admin.tasks.show(job_id).state == "running", LIMIT_S, PAUSE_S)
    yield
    assert admin.tasks.show(job_id).state == "running"
    run_on(site.members, f"touch {signal_file}")
    task = admin.tasks.wait(job_id, timeout_s=LIMIT_S)
    assert task.state == "succeeded", task
    assert task.attempt == 1, "the job was restarted"


def boot(*guests):
    for guest in guests:
        guest.power_on()
    for guest in guests:
        guest.wait_until_booted()


def run_events(site, admin, clients):
    """Return the job that has run through the faults."""

    @contextmanager
    def event(name, *, keeps_quorum=True):
        print(time.ctime(), name)
        with clients.during(name):
            yield
            site.settle()
        clients.wait_for_rounds()
        if keeps_quorum:
            assert clients.errors == [], name
        clients.errors.clear()
        clients.check_rounds(admin)

    with uninterrupted_job(admin, site), event("upgrade"):
        upgrade(site)

    job = Job(admin, site.directory)  # Its checkpoints need an upgraded node.

    @contextmanager
    def fault(name, *, keeps_quorum=True):
        with event(name, keeps_quorum=keeps_quorum):
            yield
        job.wait_for_progress()

    with fault("the leader loses power"), without_power(site.leader()):
        clients.wait_for_rounds()

    with fault("the leader is unplugged"):
        leader = site.leader()
        leader.unplug()
        clients.wait_for_rounds()
        site.wait_for_status("another member leads", lambda status: status.leader not in {None, leader.name})
        leader.plug_in()

    with fault("all hosts lose power", keeps_quorum=False), without_power(*site.members):
        clients.trouble(1)

    for guest in site.members:
        with fault(f"{guest.name} reboots"):
            guest.begin_reboot()
            clients.wait_for_rounds()
            boot(guest)
    return job


def read_logs(guests):
    """Have the supervisors' logs checked for tracebacks. A guest does that for its journal when it closes."""
    logs = run_on(guests, f"find /var/lib/raftos-agent -name {daemon_logs.SUPERVISOR_LOG} -exec cat {{}} +")
    for guest, log in zip(guests, logs, strict=True):
        daemon_logs.read_text(guest.name, log)
        assert daemon_logs.NODE_LINE.search(guest.journal().encode()), "the daemons' logs are missing"


def test_nothing_is_lost_in_an_upgrade_power_cuts_a_partition_and_reboots(tmp_path, request):
    with running_guests(tmp_path, request.config.cache.mkdir("debian"), PACKAGES) as guests:
        check_separation(guests)
        site = install(guests, tmp_path)
        with site.client() as admin:
            with Clients(site) as clients:
                job = run_events(site, admin, clients)
            run_on(guests, f"touch {FINISH_FILE}")
            job.check_result()
            clients.check_rounds(admin)
            clients.check()
            checked = admin.files.fsck(deep=True)
        assert checked.clean, checked
        assert checked.verified
        assert not checked.down
        site.run("raftos status --check")
        read_logs(guests)
