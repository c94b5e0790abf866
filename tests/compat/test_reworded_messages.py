import ast
from pathlib import Path
from string import Formatter

import pytest

import raftos.state
from raftos.state.command import Rejected, decode_result, encode_entry, encode_request, new_request_id
from raftos.state.compat.messages import RELEASED
from raftos.state.domains import files, members
from raftos.state.machine import Machine

NOW_MS = 1_700_000_000_000


def test_both_wordings_use_the_given_values():
    calls = [
        node
        for file in Path(raftos.state.__file__).parent.rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "reworded"
    ]
    assert {call.args[0].value for call in calls} == RELEASED.keys()
    for call in calls:
        for template in (RELEASED[call.args[0].value], call.args[1].value):
            fields = {field for _, field, _, _ in Formatter().parse(template) if field}
            assert fields == {keyword.arg for keyword in call.keywords}, template


@pytest.mark.parametrize(
    ("level", "applied", "validated"),
    [
        (2, "nothing that was deleted at '/{path} {0' is kept", "the path has a part that is empty"),
        (3, "no deleted file or folder at '/{path} {0' can be restored", "the path has an empty"),
    ],
)
def test_released_wording_is_used_below_level_3(tmp_path, level, applied, validated):
    commands = [
        members.Register("m", "n", "", "", "", level),
        files.Restore("/{path} {0"),
        files.Restore("/a//b"),
    ]
    requests = [encode_request(new_request_id(NOW_MS), command) for command in commands]
    machine = Machine(tmp_path)
    try:
        [answers] = machine.apply([(1, encode_entry(NOW_MS, requests))])
    finally:
        machine.close()
    for answer, start in zip(map(decode_result, answers[1:]), (applied, validated), strict=True):
        assert isinstance(answer, Rejected)
        assert answer.message.startswith(start)
