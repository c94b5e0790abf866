"""The units of `deploy/systemd` and of the manual under real systemd.

The steps and their assertions are in `systemd_guest.py`.
"""

import sys

import pytest

from tests.deploy import vm
from tests.deploy.systemd_guest import PASSED, SETUPS
from tests.deploy.tools import output

TIMEOUT_S = 1_500
"""A guest needs about five minutes of CPU time, and has deadlines of its own. This allows for load."""
pytestmark = [pytest.mark.nightly, pytest.mark.timeout(TIMEOUT_S + 300)]


def test_tasks_and_containers_under_each_unit(tmp_path):
    if output(vm.PYTHON, "-c", "import sys; print(sys.version_info.minor)").strip() != str(
        sys.version_info.minor
    ):
        pytest.skip(f"needs the Python version of {vm.PYTHON}, which loads these packages in the guest")
    modules = [f"tests.deploy.systemd_guest {setup}" for setup in SETUPS]
    failed = [console for console in vm.run_modules(modules, tmp_path, TIMEOUT_S) if PASSED not in console]
    assert not failed, "\n".join(failed)
