"""Every command is known to merely print, or is tested with a closed stdout."""

import click
import pytest

from raftos_cli.common.closed_pipe import ONLY_PRINTING, WORKING_PARAMETERS, only_prints
from raftos_cli.main import root
from tests.cluster.harness.pipe_stories import NOT_RUN, STORIES, steps_of
from tests.unit.cli.command_tree import ALL

COMMANDS = {" ".join(path): each for path, each in ALL.items() if not isinstance(each, click.Group)}


def test_every_command_is_classified_once():
    """Add a new command to a story. Only if it merely prints does it belong in `ONLY_PRINTING`."""
    lines = [line for story in STORIES.values() for line, check in steps_of(story) if check]
    in_stories = [name for name in COMMANDS if any(f"{line} ".startswith(f"{name} ") for line in lines)]
    printing = [f"{group} {name}".strip() for group, names in ONLY_PRINTING.items() for name in names.split()]
    assert sorted([*printing, *in_stories, *NOT_RUN]) == sorted(COMMANDS)


@pytest.mark.parametrize("name", WORKING_PARAMETERS)
def test_working_parameters_exist_and_end_the_exception(name):
    for parameter in WORKING_PARAMETERS[name]:
        assert parameter in {each.name for each in COMMANDS[name].params}
        assert not only_prints(name, {parameter: True})


@pytest.mark.parametrize("name", [*NOT_RUN, "kv ls"])
def test_broken_pipe_exits_141_while_stdout_is_open(monkeypatch, name):
    def write(**_):
        raise BrokenPipeError

    monkeypatch.setattr(COMMANDS[name], "params", [])
    monkeypatch.setattr(COMMANDS[name], "callback", write)
    assert root.run(name.split()) == 141
