"""Tests of Ctrl-C while the CLI or the daemon is still importing its modules."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

PROJECT = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text(encoding="utf-8"))
MODULE, FUNCTION = PROJECT["project"]["scripts"]["raftos"].split(":")
PROGRAMS = {
    "raftos": f"from {MODULE} import {FUNCTION}; sys.exit({FUNCTION}())",
    "daemon": "import runpy; runpy.run_module('raftos', run_name='__main__', alter_sys=True)",
}
# A prelude that raises SIGINT just before the module named in argv[1] is imported.
STRIKE = """
import signal, sys
class Strike:
    def find_spec(self, name, path=None, target=None):
        if name == sys.argv[1]:
            signal.raise_signal(signal.SIGINT)
sys.meta_path.insert(0, Strike())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "module"),
    [
        *(("raftos", module) for module in ("click", "raftos", "raftos_cli.common.base", "raftos_cli.main")),
        *(("daemon", module) for module in ("raftos.node", "raftos.node.main", "uvloop", "raftos.api.app")),
    ],
)
def test_interrupt_during_imports_exits_130_silently(program: str, module: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", STRIKE + PROGRAMS[program], module],
        check=False,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 130
    assert done.stdout == ""
    assert done.stderr == ""
