"""`poweroff` under real systemd, with each unit. The assertions are in `poweroff_guest.py`."""

import pytest

from tests.deploy import vm
from tests.deploy.systemd_guest import PASSED, SETUPS
from tests.deploy.tools import output, program
from tests.deploy.vm_setup import TIMEOUT_S, same_python

__all__ = ["same_python"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(2 * TIMEOUT_S + 300)]


@pytest.mark.parametrize("setup", SETUPS)
def test_poweroff_stops_tasks_as_configured(tmp_path, setup):
    output(program("mkfs.ext4", "e2fsprogs"), "-q", disk := tmp_path / "disk", "4G")
    for boot, expected in (("first", "reboot: Power down"), ("second", PASSED)):
        module = f"tests.deploy.poweroff_guest {boot} {setup}"
        [console] = vm.run_modules([module], tmp_path / boot, TIMEOUT_S, disk)
        assert expected in console, console
        assert "Traceback" not in console, console
