"""The timeout and the Python version that tests in a virtual machine need."""

import sys

import pytest

from tests.deploy import vm
from tests.deploy.tools import output

TIMEOUT_S = 1_500
"""A guest needs about five minutes of CPU time, and has deadlines of its own. This allows for load."""


@pytest.fixture(autouse=True)
def same_python():
    if output(vm.PYTHON, "-c", "import sys; print(sys.version_info.minor)").strip() != str(
        sys.version_info.minor
    ):
        pytest.skip(f"needs the Python version of {vm.PYTHON}, which loads these packages in the guest")
