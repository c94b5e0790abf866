"""Every parameter of every command rejects an empty word, `-` and a typographic dash, unless listed here."""

import click
import pytest

from raftos_cli.common.base import Command, Group
from raftos_cli.main import root
from tests.unit.cli.command_tree import ALL

CONTENT = {
    "kv put value",
    "secret set value",
    "chat send text",
    "chat edit text",
    "ledger transfer --memo",
    "ledger hold --memo",
    "flow drive --retry-except",
}
CLEARED = {
    f"service update --{name}"
    for name in ("route", "volume", "secret-file", "before", "check-host", "input", "extra", "group")
}
STREAM_OPTIONS = (
    "--file",
    "--each",
    "--token-file",
    "--passphrase-file",
    "--old-secret-file",
    "--exclude-from",
)
STREAM_ARGUMENTS = {
    "kv txn document",
    "kv import folder",
    "kv export folder",
    "fs put local",
    "fs get remote_",
    "ledger export file",
    "ledger verify file",
    "ledger contract deploy file",
}


def lines_with(word):
    """Yield the name of each parameter that takes a value, with a command line that gives it `word`."""
    for path, command in {(): root, **ALL}.items():
        arguments = [each for each in command.params if isinstance(each, click.Argument)]
        for target in command.params:
            if target in arguments:
                words = [word if each is target else "1" for each in arguments]
                yield " ".join([*path, target.name]), [*path, *words]
            elif not target.is_flag:
                flag = max(target.opts, key=len)
                yield " ".join([*path, flag]), [*path, flag, *["1"] * (target.nargs - 1), word]


@pytest.fixture
def parse(raftos, monkeypatch):
    """Run a command line up to its command, which does nothing."""
    invoke = Command.invoke
    monkeypatch.setattr(
        Command, "invoke", lambda self, ctx: invoke(self, ctx) if isinstance(self, Group) else 0
    )
    return raftos


def accepting(parse, lines, cause):
    """Return the parameters whose line did not exit 2 for this cause."""
    results = {name: parse(*line) for name, line in lines}
    assert len(results) > 100
    return {name for name, ran in results.items() if ran.exit_code != 2 or cause not in ran.stderr}


@pytest.mark.slow
def test_empty_word_is_rejected(parse):
    assert accepting(parse, lines_with(""), "is empty") == CONTENT | CLEARED


@pytest.mark.slow
def test_dash_is_a_stream_or_rejected(parse):
    accepted = accepting(parse, lines_with("-"), "stdin or stdout")
    assert {name for name in accepted if not name.endswith(STREAM_OPTIONS)} == CONTENT | STREAM_ARGUMENTS


@pytest.mark.parametrize("word", ["\u2014dry", "\u2013x", "\uff0dr", "\ufe63r"])
def test_typographic_dash_is_rejected(parse, word):
    lines = [(name, line) for name, line in lines_with(word) if " -" not in f" {name}"]
    assert accepting(parse, lines, "typographic dash") == {name for name in CONTENT if "--" not in name}


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("fs rm /a \u2014context staging", "--context"),
        ("fs mv /a /b \u2014force", "--force"),
        ("fs rm \u2013r /a", "-r"),
        ("secret set key \u2014file=key.pem", "--file"),
    ],
)
def test_rewritten_option_is_named(parse, line, meant):
    ran = parse(*line.split())
    assert ran.exit_code == 2
    assert f"type {meant}" in ran.stderr


@pytest.mark.parametrize("key", ["-", "\u2014key"])
def test_odd_name_follows_two_dashes(raftos, cluster, key):
    assert raftos("kv", "put", "--", key, "\u2014 quoted").exit_code == 0
    assert raftos("kv", "get", "--", key).stdout == "\u2014 quoted\n"


@pytest.mark.parametrize(
    "line", ["snapshot save -", "snapshot save -- -", "backup create -", "kv export -", "kv import -"]
)
def test_dash_is_no_file(raftos, cluster, tmp_path, monkeypatch, line):
    monkeypatch.chdir(tmp_path)
    raftos("kv", "put", "a", "1")
    assert raftos(*line.split()).exit_code == 2
    assert not (tmp_path / "-").exists()


@pytest.mark.parametrize(
    "line", ["chat create room --keep 5", "chat set room --keep 1.5", "fs set /d --keep 5"]
)
def test_retention_needs_a_unit(parse, line):
    ran = parse(*line.split())
    assert ran.exit_code == 2
    assert "add a unit" in ran.stderr
