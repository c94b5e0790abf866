"""Users, tokens and Prometheus keep their access when `site` upgrades the last release."""

from functools import partial

import pytest

from raftos.levels import LEVEL, VERSION
from tests.deploy import monitoring
from tests.deploy.old_access import PROMETHEUS_TOKEN, OldAccess
from tests.deploy.playbooks.controller import documented
from tests.deploy.playbooks.steps import AS_ROOT, FIRST_MEMBERS, LOGIN, SITE, Steps

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]


def test_every_program_goes_on_through_an_upgrade(hosts, tmp_path):
    def as_admin(script):
        return hosts.run("db1", f"export {AS_ROOT.removesuffix(' raftos')}\n{script}")

    hosts.build_release()
    steps = Steps(hosts)
    controller = steps.controller
    steps.install_release()
    controller.install_collection()
    (tmp_path / "token").write_text(as_admin(PROMETHEUS_TOKEN))
    (tmp_path / "ca.pem").write_text(as_admin("raftos token ca"))
    targets = [f"{hosts.addresses[name]}:4001" for name in FIRST_MEMBERS]
    with monitoring.prometheus(tmp_path, targets) as url:
        monitoring.expect(url, "sum(up)", len(targets))
        access = OldAccess(as_admin, partial(monitoring.series, url))
        access.check()

        controller.run(SITE)
        controller.run(LOGIN)
        held = controller.status()
        assert {node["version"] for node in held["nodes"]} == {VERSION}
        assert held["level"] < LEVEL
        access.check()

        controller.run(documented("raftos_enable_level"))
        assert controller.status()["level"] == LEVEL
        access.check()
    access.remove_triggers()
    assert access.unconfirmed() == ["prometheus", "shop", "user:ann"]

    # Each restart waits for the members' check, during the warning.
    controller.set_variables(raftos_member_settings={"lagging_entries": 10_001})
    controller.run(SITE)
    steps.judge()
