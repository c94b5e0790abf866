"""`raftos --help` lists every command as it describes itself, without importing any."""

import subprocess
import sys

import click

from raftos_cli.common.base import Group
from raftos_cli.main import FILES, root
from raftos_cli.summaries import SUMMARIES


def test_summaries_are_those_of_the_commands():
    context = click.Context(root)
    assert {name: Group.summary_of(root, context, name) for name in SUMMARIES} == SUMMARIES


def test_help_imports_no_command():
    script = "import sys; from raftos_cli.main import root; root.run(['--help']); print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", script], text=True).splitlines()[-1].split()
    assert set(modules).isdisjoint(FILES[name] for name in SUMMARIES)
