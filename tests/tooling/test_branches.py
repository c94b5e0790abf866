"""The measurement of branch coverage."""

import signal
import subprocess
import sys

from tools import branches

SOURCE = '''"""A module."""
from __future__ import annotations
import os

def crash(number):
    """Its docstring."""
    if number:
        print(crash.__doc__, flush=True)
        os.kill(os.getpid(), number)

def unused():
    return 1
'''


def test_a_killed_process_leaves_its_branches(tmp_path):
    module = tmp_path / "sample.py"
    module.write_text(SOURCE)
    branches.instrument([module], tmp_path / "results")
    command = [sys.executable, "-c", "import sample; sample.crash(9)"]
    done = subprocess.run(command, cwd=tmp_path, check=False, capture_output=True, text=True)
    assert done.returncode == -signal.SIGKILL
    assert done.stdout == "Its docstring.\n"
    results = branches.read_results([module], tmp_path / "results")
    assert [(branch.function, branch.side, is_reached) for _, branch, is_reached in results] == [
        ("crash", "called", True),
        ("crash", "true", True),
        ("crash", "false", False),
        ("unused", "called", False),
    ]


def test_a_module_that_pytest_compiles_is_measured(tmp_path, monkeypatch):
    module = tmp_path / "test_sample.py"
    module.write_text("def test_sum():\n    assert 1 + 1 == 2\n")
    branches.instrument([module], tmp_path / "results")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    subprocess.run([sys.executable, "-m", "pytest", module], cwd=tmp_path, check=True, capture_output=True)
    [(_, _, is_reached)] = branches.read_results([module], tmp_path / "results")
    assert is_reached
