"""The process that `raftos lock acquire NAME -- CMD` starts."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cluster")]


def acquire(*words):
    command = [Path(sys.executable).with_name("raftos"), "lock", "acquire", "job", *words]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.parametrize("options", [(), ("--once-per", "1h")])
def test_command_does_not_inherit_the_signals_that_python_ignores(options):
    """With SIGPIPE ignored, `while :; do echo; done | head -1` never ends."""
    ignored = int(acquire(*options, "--", "grep", "SigIgn", "/proc/self/status").stdout.split()[1], 16)
    assert not [each for each in (signal.SIGPIPE, signal.SIGXFSZ) if ignored >> (each - 1) & 1]


def test_missing_program_exits_127(tmp_path):
    assert acquire("--once-per", "1h", "--", tmp_path / "missing").returncode == 127
