"""Hosts of 0.9.0 are upgraded with all members stopped, by hand and by the playbook `site`."""

import shutil
from functools import partial

import pytest

from raftos.levels import LEVEL, MIN_LEVEL
from tests.deploy.containers import ROOT
from tests.deploy.old_cluster import OLD_RELEASE, REFUSAL, OldCluster
from tests.deploy.playbooks.controller import documented
from tests.deploy.playbooks.steps import AS_ROOT, FIRST_MEMBERS, LOGIN, SITE, Steps
from tests.deploy.recipe import upgrade_block
from tests.deploy.ssh_hosts import BACKUPS

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(2400)]
HOST_STATE = "systemctl show -P InvocationID raftos; ls /opt; sha256sum /etc/raftos/*"


def as_admin(hosts, script):
    return hosts.run("db1", f"export {AS_ROOT.removesuffix(' raftos')}\n{script}")


def restart_supervisor(hosts):
    as_admin(hosts, upgrade_block("node undrain").replace("worker1", "w1"))


@pytest.fixture(scope="module")
def old_hosts(hosts):
    hosts.build_release(OLD_RELEASE)
    return hosts


@pytest.fixture
def steps(old_hosts):
    made = Steps(old_hosts)
    made.install_release()
    return made


@pytest.fixture
def old(hosts, steps):
    cluster = OldCluster(partial(as_admin, hosts))
    cluster.fill("w1-agent")
    return cluster


def test_site_upgrades_only_with_all_members_stopped(hosts, steps, old):
    def host_states():
        return [hosts.run(host, HOST_STATE) for host in FIRST_MEMBERS]

    controller = steps.controller
    controller.install_collection()
    full_stop = upgrade_block("raftos_allow_full_stop").strip()
    before = host_states()
    assert REFUSAL in controller.run(SITE, fails=True)
    assert "cannot stop db3" in controller.run(f"{full_stop} --limit '!db3'", fails=True)
    assert host_states() == before

    controller.run(full_stop)
    controller.run(LOGIN)
    assert controller.status()["level"] == MIN_LEVEL
    restart_supervisor(hosts)
    controller.run(documented("raftos_enable_level"))
    assert controller.status()["level"] == LEVEL
    old.check_upgraded()
    steps.judge()


def test_upgrade_by_hand(hosts, old):
    """The hosts reach no package index, so they install this tree's wheels from the share."""
    shutil.copytree(hosts.wheels, hosts.backups / "wheels")
    shutil.copytree(ROOT / "deploy/systemd", hosts.backups / "deploy/systemd")
    package = "--no-index --find-links wheels 'raftos-cluster[all]'"
    install = upgrade_block("pip install").replace("'.[all]'", package)
    units = {"db1": "raftos", "db2": "raftos", "db3": "raftos raftos-agent", "w1": "raftos-agent"}
    for host in units:
        hosts.run(host, "systemctl stop raftos-agent raftos")
    for host in units:
        hosts.run(host, f"cd {BACKUPS}\n{install}")
    for host, used in units.items():
        hosts.run(host, f"systemctl start {used}")
    as_admin(hosts, "until raftos status --check-members; do sleep 1; done")
    restart_supervisor(hosts)
    old.check_upgraded()
