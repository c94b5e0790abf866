"""The units of `deploy/systemd` and of the manual under real systemd.

The steps and their assertions are in `systemd_guest.py` and `reboot_guest.py`.
"""

import pytest

from tests.deploy import vm
from tests.deploy.systemd_guest import PASSED, SETUPS
from tests.deploy.tools import output, program
from tests.deploy.vm_setup import TIMEOUT_S, same_python

__all__ = ["same_python"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(TIMEOUT_S + 300)]


def test_tasks_and_containers_under_each_unit(tmp_path):
    modules = [f"tests.deploy.systemd_guest {setup}" for setup in SETUPS]
    failed = [console for console in vm.run_modules(modules, tmp_path, TIMEOUT_S) if PASSED not in console]
    assert not failed, "\n".join(failed)


@pytest.mark.timeout(2 * TIMEOUT_S + 300)
def test_step_that_a_reboot_interrupts_runs_again(tmp_path):
    output(program("mkfs.ext4", "e2fsprogs"), "-q", disk := tmp_path / "disk", "4G")
    for boot, expected in (("first", "reboot: Restarting system"), ("second", PASSED)):
        [console] = vm.run_modules([f"tests.deploy.reboot_guest {boot}"], tmp_path / boot, TIMEOUT_S, disk)
        assert expected in console, console
