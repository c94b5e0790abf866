"""The shipped units under real systemd. The steps and their assertions are in `systemd_guest.py`."""

import sys

import pytest

from tests.deploy import vm
from tests.deploy.systemd_guest import PASSED
from tests.deploy.tools import output

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]


def test_tasks_keep_their_pids_and_limits_when_the_agent_restarts(tmp_path):
    if output(vm.PYTHON, "-c", "import sys; print(sys.version_info.minor)").strip() != str(
        sys.version_info.minor
    ):
        pytest.skip(f"needs the Python version of {vm.PYTHON}, which loads these packages in the guest")
    console = vm.run_module("tests.deploy.systemd_guest", tmp_path, timeout_s=540)
    assert PASSED in console, console
