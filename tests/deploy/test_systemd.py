"""The units of `deploy/systemd` and of the manual under real systemd.

The steps and their assertions are in `systemd_guest.py`.
"""

import sys

import pytest

from tests.deploy import vm
from tests.deploy.systemd_guest import PASSED, SETUPS
from tests.deploy.tools import output

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]


@pytest.mark.parametrize("setup", SETUPS)
def test_tasks_and_containers_under_the_unit(tmp_path, setup):
    if output(vm.PYTHON, "-c", "import sys; print(sys.version_info.minor)").strip() != str(
        sys.version_info.minor
    ):
        pytest.skip(f"needs the Python version of {vm.PYTHON}, which loads these packages in the guest")
    console = vm.run_module(f"tests.deploy.systemd_guest {setup}", tmp_path, timeout_s=540)
    assert PASSED in console, console
