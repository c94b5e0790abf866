"""The clock of the unit tests."""

import shutil
import subprocess
import sys

import pytest

from tests.features import ROOT

SLOW_LOOPBACK = "ip link set lo up mtu 1500 && tc qdisc add dev lo root tbf rate 60kbit burst 1600 latency 5s"


@pytest.mark.nightly
@pytest.mark.skipif(not shutil.which("tc"), reason="needs iproute2")
def test_late_packets_cause_no_timeout(tmp_path):
    """A busy kernel delivers late. Here each packet takes tens of milliseconds."""
    test = "tests/unit/client/test_batching.py::test_single_call_is_sent_immediately"
    # Without --basetemp, pytest cleans up older runs, whose files a user namespace may not delete.
    command = [
        "unshare",
        "-Urn",
        "sh",
        "-c",
        f'{SLOW_LOOPBACK} && exec "$0" -m pytest {test} --basetemp "$1"',
        sys.executable,
        tmp_path / "run",
    ]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
