"""The tables match today's examples, and account for those that the part `examples` does not run."""

import re
import shlex

import click
import msgspec
import pytest

from raftos_cli.main import root
from tests.docs.examples.catalog import EXAMPLES, GROUPS, matching
from tools.markdown import ROOT


def test_no_entry_is_stale():
    assert GROUPS.keys() == EXAMPLES.keys()
    assert not [
        (name, pattern)
        for name, group in GROUPS.items()
        for field, entries in msgspec.structs.asdict(group).items()
        if isinstance(entries, dict)
        for pattern in entries
        if not any(
            re.search(pattern, example, re.MULTILINE)
            for example in EXAMPLES[name]
            if field in {"skip", "tested"} or group.runs(example)
        )
    ]


def test_other_tests_select_the_examples_that_are_left_to_them():
    unproven = []
    for group in GROUPS.values():
        for pattern, claim in group.tested.items():
            file, _, text = claim.partition(": ")
            if not re.search(re.escape(text) or pattern, (ROOT / file).read_text()):
                unproven.append((pattern, claim))
    assert not unproven


@pytest.mark.parametrize(
    "example",
    [
        example
        for name, examples in EXAMPLES.items()
        for example in examples
        if name.startswith("help.") and matching(GROUPS[name].skip, example)
    ],
)
def test_skipped_help_example_is_parsed(example):
    program, *words = shlex.split(example)
    assert program == "raftos"
    command = root
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), words.pop(0))
    with command.make_context(program, words) as context:
        assert not context.args
