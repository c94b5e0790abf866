"""A cluster of 0.9.0 is refused a rolling upgrade, and is upgraded with all members stopped."""

import pytest

from raftos.levels import LEVEL, MIN_LEVEL
from tests.deploy.old_cluster import OLD_RELEASE, REFUSAL, OldCluster
from tests.deploy.playbooks.controller import documented
from tests.deploy.playbooks.steps import AS_ROOT, FIRST_MEMBERS, LOGIN, SITE, Steps
from tests.deploy.recipe import upgrade_block

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(2400)]
HOST_STATE = "systemctl show -P InvocationID raftos; ls /opt; sha256sum /etc/raftos/*"


def test_old_release_is_upgraded_only_with_all_members_stopped(hosts):
    steps = Steps(hosts)
    controller = steps.controller
    hosts.build_release(OLD_RELEASE)
    steps.install_release()
    controller.install_collection()

    def as_admin(script):
        return hosts.run("db1", f"export {AS_ROOT.removesuffix(' raftos')}\n{script}")

    def host_states():
        return [hosts.run(host, HOST_STATE) for host in FIRST_MEMBERS]

    old = OldCluster(as_admin)
    old.fill("w1-agent")

    full_stop = upgrade_block("raftos_allow_full_stop").strip()
    before = host_states()
    assert REFUSAL in controller.run(SITE, fails=True)
    assert "cannot stop db3" in controller.run(f"{full_stop} --limit '!db3'", fails=True)
    assert host_states() == before

    controller.run(full_stop)
    controller.run(LOGIN)
    assert controller.status()["level"] == MIN_LEVEL
    as_admin(upgrade_block("node undrain").replace("worker1", "w1"))
    controller.run(documented("raftos_enable_level"))
    assert controller.status()["level"] == LEVEL
    old.check_upgraded()
    steps.judge()
