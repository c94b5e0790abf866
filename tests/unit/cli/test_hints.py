"""Tests of the hints that suggest a next command under an error."""

from __future__ import annotations

import ast
import json
import re

import click
import pytest

from raftos.errors import BY_CODE, InvalidInput, NotFound, Unauthorized, error_for
from raftos_cli.common.hints import HINTS, STALE_READERS, hint_for
from raftos_cli.main import root
from tests.unit.cli.conftest import Raftos
from tools.markdown import ROOT

UNEXPECTED = {"failed", "fault"}
"""The only error codes without a hint: local OS errors and bugs."""


def named(text: str) -> list[str]:
    """Return the raftos commands that a text names in backticks, without their arguments."""
    return [found.removeprefix("raftos ") for found in re.findall("`(raftos [a-z ]*[a-z])", text)]


@pytest.mark.parametrize("code", sorted(set(BY_CODE) - UNEXPECTED))
def test_every_error_code_has_a_hint(code: str) -> None:
    error = error_for(code, "something was wrong")
    assert any(hint_for(error, f"raftos {name} x") for name in root.files)


@pytest.mark.parametrize("hint", sorted({hint for each in HINTS.values() for hint in each.values()}))
def test_hints_name_existing_commands(hint: str) -> None:
    if "{command}" in hint:
        return
    words = [command.split() for command in named(hint)]
    assert words
    for path in words:
        command: click.Command = root
        for word in path:
            assert isinstance(command, click.Group)
            found = command.get_command(click.Context(command), word)
            assert found is not None, f"there is no {' '.join(path)}"
            command = found


@pytest.mark.parametrize("command", sorted({command for each in HINTS.values() for command in each}))
def test_hints_are_keyed_by_existing_commands(command: str) -> None:
    assert command == "raftos" or command.split()[1] in root.files


def test_most_specific_hint_wins() -> None:
    failed = error_for("outcome_unknown", "nobody answered")
    everywhere = HINTS["outcome_unknown"]["raftos"]
    assert hint_for(failed, "raftos kv put") == HINTS["outcome_unknown"]["raftos kv"]
    assert hint_for(failed, "raftos quota set") == everywhere
    assert hint_for(failed, "raftos kvx") == everywhere
    reached = error_for("limit_reached", "there are enough")
    assert hint_for(reached, "raftos chat create") == HINTS["limit_reached"]["raftos chat create"]
    assert hint_for(reached, "raftos chat send") is None


def test_invalid_input_hint_names_the_failed_command() -> None:
    hint = hint_for(InvalidInput("the key is empty"), "raftos kv get")
    assert hint is not None
    assert "`raftos kv get --help`" in hint


def test_message_that_names_a_command_gets_no_hint() -> None:
    assert hint_for(NotFound("there is none; `raftos dev start` starts one"), "raftos kv get") is None
    assert hint_for(Unauthorized("send the secret"), "raftos kv get") is not None


def test_only_commands_with_stale_reads_suggest_them() -> None:
    alone = error_for("no_quorum", "no leader could be confirmed in time")
    for name in STALE_READERS:
        assert f"`{name} --stale`" in str(hint_for(alone, name))
        command: click.Command = root
        for word in name.split()[1:]:
            assert isinstance(command, click.Group)
            command = command.get_command(click.Context(command), word) or root
        assert "--stale" in [option for each in command.params for option in each.opts]
    for name in ("raftos kv put", "raftos chat send", "raftos node ls"):
        assert "--stale" not in str(hint_for(alone, name))


def test_lock_acquire_with_a_command_prints_a_hint(raftos: Raftos, cluster: list[str]) -> None:
    assert raftos("lock", "acquire", "backup").exit_code == 0
    refused = raftos("lock", "acquire", "backup", "--wait", "0", "--", "true")
    assert refused.exit_code == 125
    assert "Hint: `raftos lock show`" in refused.stderr.splitlines()[-1]
    in_json = raftos("lock", "acquire", "backup", "--wait", "0", "-o", "json", "--", "true")
    assert json.loads(in_json.stderr)["error"]["code"] == "conflict"


@pytest.mark.parametrize(
    ("arguments", "code", "hint"),
    [
        (["kv", "get", "nothing"], 3, "raftos kv ls"),
        (["kv", "put", "a", "1", "--expect-version", "7"], 4, "raftos kv get"),
        (["kv", "get", ""], 2, "raftos kv get --help"),
        (["kv", "get"], 2, "raftos kv get --help"),
        (["chat", "send", "nowhere", "hello"], 3, "raftos chat create ROOM"),
        (["node", "show", "n9"], 3, "raftos node ls"),
        (["quota", "set", "nothing", "1"], 3, "raftos quota ls"),
        (["lock", "release", "backup", "--token", "1"], 3, "raftos lock show"),
        (["context", "use", "nowhere"], 3, "raftos context ls"),
        (["stauts"], 2, "raftos --help"),
        (["--endpoint", "http://127.0.0.1:9", "--timeout", "0.2", "kv", "ls"], 5, "raftos context show"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_error_is_followed_by_a_hint(
    raftos: Raftos, cluster: list[str], arguments: list[str], code: int, hint: str
) -> None:
    refused = raftos(*arguments)
    lines = refused.stderr.splitlines()
    assert refused.exit_code == code
    assert lines[-2].startswith("Error: ")
    assert lines[-1].startswith("Hint: ")
    assert f"`{hint}" in lines[-1]


def test_json_errors_have_no_hint(raftos: Raftos, cluster: list[str]) -> None:
    error = json.loads(raftos("kv", "get", "nothing", "-o", "json").stderr)
    assert set(error) == {"error"}
    assert set(error["error"]) == {"code", "message", "retryable", "leader"}


def test_rejected_token_suggests_listing_contexts(raftos: Raftos, cluster: list[str]) -> None:
    from raftos.client import contexts

    contexts.put("foreign", contexts.Context(tuple(cluster), "ab" * 32, "foreign"))
    refused = raftos("kv", "ls")
    assert refused.exit_code == 6
    assert "`raftos context ls`" in refused.stderr.splitlines()[-1]


COMMANDS = {}


def add_commands(path, command):
    COMMANDS[path] = command
    for name in command.list_commands(click.Context(command)) if isinstance(command, click.Group) else ():
        add_commands(f"{path} {name}", command.get_command(click.Context(command), name))


def options_of(path):
    if not COMMANDS:
        add_commands("raftos", root)
    return {
        "--help",
        *(flag for each in COMMANDS[path].params for flag in (*each.opts, *each.secondary_opts)),
    }


def unknown_options(text, failed=None):
    """The options in `raftos ...` that it lacks, and those outside backticks that `failed` lacks."""
    parts = [(failed, re.sub("`[^`]*`", "", text))] if failed else []
    options_of("raftos")
    for quoted in re.findall("`(raftos [^`]*)`", text):
        path = max((each for each in COMMANDS if f"{quoted} ".startswith(f"{each} ")), key=len)
        if not (isinstance(COMMANDS[path], click.Group) and "{" in quoted):  # The verb is computed.
            parts.append((path, quoted.partition(" -- ")[0]))
    flags = [(path, flag) for path, part in parts for flag in re.findall(r"(?<= )--?[a-z][a-z0-9-]*", part)]
    return [f"{path} {flag}" for path, flag in flags if flag not in options_of(path)]


@pytest.mark.slow
def test_every_hint_of_every_command_names_options_that_exist() -> None:
    options_of("raftos")
    for path in (each for each, command in COMMANDS.items() if not isinstance(command, click.Group)):
        for code in BY_CODE:
            assert not unknown_options(hint_for(error_for(code, "it failed"), path) or "", path), code
        assert ("--stale" in options_of(path)) == (path in (*STALE_READERS, *OWN_STALE_ADVICE)), path
        assert "--wait-timeout" in options_of(path) or "--wait" not in options_of(path) or "lock" in path


OWN_STALE_ADVICE = ("raftos backup create", "raftos snapshot save")


@pytest.mark.slow
def test_every_message_that_quotes_a_command_names_options_that_exist() -> None:
    for file in (*ROOT.glob("cli/**/*.py"), *ROOT.glob("raftos/**/*.py")):
        if "`raftos " in (source := file.read_text()):
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.JoinedStr | ast.Constant):
                    assert not unknown_options(ast.unparse(node).replace("\\n", " ")), file


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        (["date | wc"], "`-- sh -c 'date | wc'`"),
        (["date"], "`-- date`"),
        (["echo", "a b"], "`-- echo 'a b'`"),
        (["ls", "-l"], "go after --"),
    ],
)
def test_command_without_a_separator_gets_advice_that_works(raftos, words, advice):
    rejected = raftos("task", "submit", *words)
    assert rejected.exit_code == 2
    assert advice in rejected.stderr


def test_unknown_option_before_a_separator_gets_no_advice_about_it(raftos):
    assert "go after --" not in raftos("task", "submit", "--wiat", "--", "ls").stderr


def test_export_to_a_directory_that_is_named_like_a_file_warns(raftos, cluster, tmp_path):
    raftos("kv", "put", "a", "1")
    assert "--format jsonl" in raftos("kv", "export", str(tmp_path / "keys.jsonl")).stderr
    assert "--format jsonl" not in raftos("kv", "export", str(tmp_path / "keys")).stderr
