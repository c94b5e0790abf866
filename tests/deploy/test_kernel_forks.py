"""Jobs from the fork server on cgroup v2. The steps and their assertions are in `kernel_forks.py`.

This boots Debian's kernel in QEMU, because its User-Mode Linux lacks the PR_SET_MM_MAP that the server needs.
"""

import pytest

from tests.deploy import vm
from tests.deploy.systemd_guest import PASSED
from tests.deploy.vm_setup import TIMEOUT_S, same_python

__all__ = ["same_python"]  # Imported fixtures.

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(TIMEOUT_S + 300)]


def test_forked_job_gets_its_own_user_cgroup_and_memory_limit(tmp_path):
    [console] = vm.run_modules(["tests.deploy.kernel_forks"], tmp_path, TIMEOUT_S)
    assert PASSED in console, console
