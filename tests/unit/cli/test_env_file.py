"""`--env-file`."""

import pytest

from raftos.errors import InvalidInput
from raftos_cli.common.base import expand_options
from raftos_cli.common.env_file import read_env_files
from tests.unit.cli.command_tree import ALL


def test_every_command_with_env_has_env_file():
    flags = [{flag for each in expand_options(one.params) for flag in each.opts} for one in ALL.values()]
    assert {"--env-file" in each for each in flags if "--env" in each} == {True}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_quotes_comments_and_encodings(tmp_path, encoding):
    text = "A=é=#1\n# note\n\nexport B = two words # note\nC=\"x\ny\"\nD=\nE='${A}'\n"
    (tmp_path / "env").write_text(text, encoding, newline="\r\n")
    assert read_env_files([tmp_path / "env"]) == {
        "A": "é=#1",
        "B": "two words",
        "C": "x\ny",
        "D": "",
        "E": "${A}",
    }


@pytest.mark.parametrize("line", ["hunter2", "B: hunter2", 'B="hunter2', "=hunter2", "\u200bB=hunter2"])
def test_bad_line_is_named_but_not_quoted(tmp_path, line):
    (tmp_path / "env").write_text(f"A=1\n\n{line}\n")
    with pytest.raises(InvalidInput, match="line 3") as raised:
        read_env_files([tmp_path / "env"])
    assert "hunter2" not in raised.value.message.partition("line 3")[2]


@pytest.mark.parametrize("value", ["${HOME}/b", '"${HOME}/b"'])
def test_unexpanded_reference_is_bad_input(raftos, cluster, tmp_path, value):
    (tmp_path / "env").write_text(f"A='${{HOME}}'\nB={value}\n")
    done = raftos("task", "submit", "--env-file", str(tmp_path / "env"), "--", "true")
    assert done.exit_code == 2
    assert "line 2" in done.stderr
    assert "single quotes" in done.stderr


def test_missing_file_is_bad_input(raftos, tmp_path):
    done = raftos("task", "submit", "--env-file", str(tmp_path / "missing"), "--", "true")
    assert done.exit_code == 2
    assert "missing" in done.stderr
