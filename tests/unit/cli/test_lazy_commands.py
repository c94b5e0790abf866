"""A group finds a command in its module by the command's name, whatever its variable is called."""

import sys
from types import SimpleNamespace

import click
import pytest

from raftos_cli.common.base import Group


@pytest.mark.parametrize("variable", ["set", "set_", "sets"])
def test_command_is_found_by_its_name(monkeypatch, variable):
    wanted = click.Command("set")
    module = SimpleNamespace(other=click.Command("other"), **{variable: wanted})
    monkeypatch.setitem(sys.modules, "set_commands", module)
    group = Group("root", files={"set": "set_commands"})
    assert group.get_command(click.Context(group), "set") is wanted
