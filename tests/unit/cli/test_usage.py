"""Tests of the help, usage errors and exit codes that all commands share."""

from __future__ import annotations

import errno
import json
import subprocess
import sys
from pathlib import Path
from typing import NoReturn

import click
import pytest

from raftos.errors import BY_CODE, error_for
from raftos_cli.common.base import Command, Duration, Group
from raftos_cli.main import Root, wants_json
from tests.unit.cli.command_tree import ALL
from tests.unit.cli.conftest import Raftos

VERBS = [path for path, command in ALL.items() if not isinstance(command, click.Group)]


@pytest.mark.parametrize("path", [(), *ALL], ids=" ".join)
def test_help_fits_80_columns_and_has_examples(raftos: Raftos, path: tuple[str, ...]) -> None:
    shown = raftos(*path, "--help")
    assert shown.exit_code == 0
    assert max(map(len, shown.stdout.splitlines())) <= 80
    examples = shown.stdout.partition("Examples:\n")[2]
    assert " ".join(("raftos", *path)) in examples
    assert "..." not in shown.stdout.partition("Commands:")[2], "a summary is truncated"


WRONG = [["--no-such-option"], ["a", "b", "c", "d"], ["-o", "yaml"], ["--timeout", "never"]]


def wrong(path: tuple[str, ...]) -> list[list[str]]:
    """Return invalid argument lists for a command, allowing for commands that take any number."""
    takes_many = any(each.nargs == -1 for each in ALL[path].params)
    return [each for each in WRONG if not takes_many or each[0].startswith("-")]


@pytest.mark.parametrize("path", VERBS, ids=" ".join)
def test_bad_usage_exits_2_with_the_usage_line(raftos: Raftos, path: tuple[str, ...]) -> None:
    for arguments in wrong(path):
        refused = raftos(*path, *arguments)
        assert refused.exit_code == 2, arguments
        assert refused.stdout == "", arguments
        assert f"Usage: raftos {' '.join(path)}" in refused.stderr
        assert "Traceback" not in refused.stderr


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        (["stauts"], "status"),
        (["kv", "gett"], "get"),
        (["dev", "strat"], "start"),
        (["leader", "shw"], "show"),
        (["get", "a"], "kv get"),
        (["member", "list"], "node"),
        (["health"], "status --check"),
        (["node", "add"], "raftos join"),
    ],
)
def test_unknown_command_suggests_a_correction(raftos: Raftos, typed: list[str], meant: str) -> None:
    refused = raftos(*typed)
    assert refused.exit_code == 2
    assert f"Did you mean {meant!r}?" in refused.stderr


def test_etcdctl_prefix_option_suggests_kv_ls(raftos: Raftos) -> None:
    assert "`raftos kv ls PREFIX`" in raftos("kv", "get", "--prefix", "a").stderr


def test_version_flag_and_help_command_are_aliases(raftos: Raftos) -> None:
    assert raftos("--version").stdout == raftos("version").stdout
    assert raftos("help").stdout == raftos("--help").stdout
    assert raftos("help", "kv", "put").stdout == raftos("kv", "put", "--help").stdout


def test_missing_command_prints_help(raftos: Raftos) -> None:
    """This is an error for a group, but not for `raftos` itself."""
    assert raftos().exit_code == 0
    assert "Data Commands:\n  kv " in raftos().stdout
    assert raftos("kv").exit_code == 2
    assert "Commands:" in raftos("kv").stderr


@pytest.mark.parametrize(
    "arguments",
    [["-o", "json", "token", "show"], ["token", "-o", "json", "show"], ["token", "show", "-o", "json"]],
)
def test_common_options_are_accepted_at_any_position(
    raftos: Raftos, dead_context: str, arguments: list[str]
) -> None:
    shown = raftos(*arguments)
    assert shown.exit_code == 0
    assert json.loads(shown.stdout) == {"token": "ab" * 32}


def test_rightmost_common_option_wins(raftos: Raftos, dead_context: str) -> None:
    """This lets a shell alias set a default."""
    assert raftos("-o", "json", "token", "show", "-o", "table").stdout == "ab" * 32 + "\n"


@pytest.mark.parametrize("broken", [["kv", "put", "-o", "json"], ["-o", "json", "kv", "nonsense"]])
def test_usage_error_is_json_if_requested(raftos: Raftos, broken: list[str]) -> None:
    refused = raftos(*broken)
    assert refused.exit_code == 2
    assert refused.stdout == ""
    assert json.loads(refused.stderr)["error"]["code"] == "invalid"


@pytest.mark.parametrize(
    ("arguments", "wanted"),
    [
        (["-o", "json"], True),
        (["kv", "get", "a", "--output=json"], True),
        (["-ojson"], True),
        (["kv", "put", "a", "--", "-o", "json"], False),
        (["-o", "table"], False),
        ([], False),
    ],
)
def test_json_is_recognised_before_parsing(arguments: list[str], wanted: bool) -> None:
    assert wants_json(arguments) is wanted


def failing_with(error: BaseException) -> Root:
    """Return a root command whose only subcommand, `fail`, raises `error`."""

    def fail() -> NoReturn:
        raise error

    failing = Root("raftos")
    failing.add_command(Command("fail", callback=fail))
    return failing


@pytest.mark.parametrize("code", sorted(BY_CODE))
@pytest.mark.parametrize("form", ["table", "json"])
def test_each_error_has_its_exit_code_and_no_traceback(
    code: str, form: str, capsys: pytest.CaptureFixture[str]
) -> None:
    error = error_for(code, "something was wrong")
    exit_code = failing_with(error).run(["fail", "-o", form])
    out, err = capsys.readouterr()
    assert exit_code == BY_CODE[code].exit_code
    assert out == ""
    if form == "json":
        assert json.loads(err)["error"]["code"] == code
    else:
        assert err.splitlines()[0] == "Error: something was wrong"
        assert all(line.startswith("Hint: ") for line in err.splitlines()[1:])


def test_unexpected_error_asks_for_a_bug_report(capsys: pytest.CaptureFixture[str]) -> None:
    assert failing_with(KeyError("missing")).run(["fail"]) == 1
    assert "Traceback" in (stderr := capsys.readouterr().err)
    assert "please report it" in stderr
    assert failing_with(KeyError("missing")).run(["fail", "-o", "json"]) == 1
    assert json.loads(capsys.readouterr().err)["error"]["code"] == "fault"


def test_os_error_is_reported_without_a_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    full = OSError(errno.ENOSPC, "No space left on device", "/data/cluster.json")
    assert failing_with(full).run(["fail"]) == 1
    assert capsys.readouterr().err == (
        "Error: No space left on device: /data/cluster.json; free some space, or choose another path\n"
    )
    assert failing_with(FileNotFoundError(errno.ENOENT, "No such file", "a")).run(["fail"]) == 1
    assert capsys.readouterr().err == "Error: No such file: a\n"


def test_interrupt_exits_130_without_a_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    assert failing_with(KeyboardInterrupt()).run(["fail"]) == 130
    assert "Traceback" not in capsys.readouterr().err


def test_closed_pipe_is_not_an_error(home: Path) -> None:
    program = f"{sys.executable} -c 'from raftos_cli.main import main; main()' --help | head -1"
    done = subprocess.run(
        ["bash", "-o", "pipefail", "-c", program], check=False, capture_output=True, text=True
    )
    assert done.returncode == 0
    assert done.stderr == ""


def test_non_utf_8_argument_is_a_usage_error(raftos: Raftos, dead_context: str) -> None:
    refused = raftos("kv", "get", "a\udcff")
    assert refused.exit_code == 2


def test_kv_help_avoids_slow_imports() -> None:
    program = (
        "import sys; from raftos_cli.main import root; root.run(['kv', 'get', '--help']);"
        "slow = {'rich', 'psutil', 'asyncio', 'prompt_toolkit'};"
        "print([name for name in sys.modules if name.split('.')[0] in slow])"
    )
    done = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True)
    assert done.stdout.splitlines()[-1] == "[]"


def test_lazily_loaded_commands_have_their_listed_names() -> None:
    assert all(command.name == path[-1] for path, command in ALL.items())
    assert isinstance(ALL["kv",], Group)


@pytest.mark.parametrize(
    ("written", "seconds"),
    [
        ("30s", 30),
        ("24h", 86_400),
        ("1h30m", 5_400),
        ("250ms", 0.25),
        ("1.5m", 90),
        ("2d", 172_800),
        ("0.5", 0.5),
    ],
)
def test_duration_accepts_units_or_bare_seconds(written: str, seconds: float) -> None:
    assert Duration().convert(written, None, None) == seconds


@pytest.mark.parametrize("written", ["0", "0s", "-1", "01:30", "s", "1h-5m", "nan", "inf", "1y", ""])
def test_invalid_duration_is_rejected_with_an_example(written: str) -> None:
    with pytest.raises(click.BadParameter, match="write it like 30s"):
        Duration().convert(written, None, None)
    assert Duration(or_none=True).convert("0s", None, None) == 0
