"""Tests of `raftos shell`, as a script runner and as a prompt in a real terminal."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftos.client import Client, contexts
from raftos_cli.common.completion import Typed
from raftos_cli.shell import syntax
from tests.unit.cli.conftest import Raftos
from tests.unit.cli.terminal import CTRL_C, CTRL_D, RAFTOS, TAB, Terminal

# Scripts.


def test_script_runs_commands_and_skips_comments(raftos: Raftos, cluster: list[str]) -> None:
    done = raftos("shell", stdin=b'kv put a "b c"\n\n  # a comment\nraftos kv get a\n')
    assert done.exit_code == 0
    assert done.stdout == "a: version 1, revision 4\nb c\n"


def test_script_continues_after_errors_and_exits_with_the_last_failure(
    raftos: Raftos, cluster: list[str]
) -> None:
    done = raftos("shell", stdin=b"stauts\nkv get nothing\nkv ls\n")
    assert done.exit_code == 3
    assert "Did you mean 'status'?" in done.stderr
    assert done.stdout.startswith("KEY")


@pytest.mark.parametrize("word", ["exit", "quit", "raftos exit"])
def test_exit_stops_a_script(raftos: Raftos, cluster: list[str], word: str) -> None:
    assert raftos("shell", stdin=f"version\n{word}\nkv get nothing\n".encode()).exit_code == 0


def test_command_reading_stdin_gets_the_rest_of_the_script(raftos: Raftos, cluster: list[str]) -> None:
    assert raftos("shell", stdin=b"kv put a -\nkv get nothing\n\xff").exit_code == 0
    with Client() as client:
        assert client.kv.get("a").value == b"kv get nothing\n\xff"


def test_commands_inherit_and_can_override_shell_options(raftos: Raftos, cluster: list[str]) -> None:
    done = raftos("shell", "-o", "json", stdin=b"kv put a 1\nkv get a -o table\nkv get b\nkv\nkv 'b\n")
    put, got = done.stdout.splitlines()
    assert json.loads(put)["version"] == 1
    assert got == "1"
    codes = [json.loads(line)["error"]["code"] for line in done.stderr.splitlines() if line.startswith("{")]
    assert codes == ["not_found", "invalid"]


def test_command_context_overrides_shell_endpoints(raftos: Raftos, cluster: list[str]) -> None:
    contexts.put("gone", contexts.Context(("http://127.0.0.1:9",), "ab" * 32, "lost"))
    elsewhere = raftos("shell", "--context", "test", "--endpoint", cluster[0], stdin=b"token show\n")
    assert elsewhere.exit_code == 0
    script = b"kv ls\nkv ls --context gone --timeout 0.2\n"
    done = raftos("shell", "--context", "test", "--endpoint", cluster[0], stdin=script)
    assert done.exit_code == 5
    assert done.stdout.startswith("KEY")


def test_help_works_in_the_shell(raftos: Raftos, home: Path) -> None:
    shown = raftos("shell", stdin=b"help\nhelp kv put\n").stdout
    assert "Usage: raftos [OPTIONS] COMMAND" in shown
    assert "Usage: raftos kv put" in shown


def test_nested_shell_is_rejected(raftos: Raftos, home: Path) -> None:
    refused = raftos("shell", stdin=b"shell\nshell --context other\n")
    assert refused.exit_code == 2
    assert refused.stderr.count("Already in a shell") == 2


# The prompt.


@pytest.fixture
def environment(home: Path, cluster: list[str]) -> dict[str, str]:
    return {"RAFTOS_HOME": str(home)}


@pytest.fixture
def prompt(environment: dict[str, str]) -> Iterator[Terminal]:
    """A shell in a terminal, waiting at its first prompt."""
    with Terminal([*RAFTOS, "shell"], environment) as terminal:
        terminal.wait_for("test>")
        yield terminal


def test_prompt_shows_the_context_and_last_exit_code(prompt: Terminal) -> None:
    prompt.type("kv get nothing\r")
    prompt.wait_for("test [3]>")
    prompt.type("kv put a 1\r")
    assert prompt.wait_for("test>", 2).splitlines()[-2] == "a: version 1, revision 4"


def test_errors_do_not_end_the_shell(prompt: Terminal) -> None:
    for line in ("nonsense", "kv get", 'kv get "a'):
        prompt.type(f"{line}\r")
    prompt.wait_for("test [2]>", 3)
    prompt.type("kv put still here\r")
    prompt.wait_for("still: version 1")


def test_ctrl_c_cancels_only_the_command_or_line(prompt: Terminal) -> None:
    prompt.type("kv watch a\r")
    prompt.wait_until(lambda seen: not seen.endswith("test>"))
    with Client() as client:
        prompt.wait_until(lambda seen: bool(client.kv.put("a", "1")) and "PUT a" in seen)
    prompt.type(CTRL_C)
    prompt.wait_for("test [130]>")
    prompt.type("kv put b")
    prompt.wait_for("kv put b")
    prompt.type(CTRL_C)
    prompt.wait_for("test>", 2)
    prompt.type("version\r")
    prompt.wait_for("raftos 0.")


@pytest.mark.nightly
@pytest.mark.parametrize("leaving", [CTRL_D, "exit\r", "quit\r"])
def test_leaving_the_prompt_exits_0_even_after_an_error(prompt: Terminal, leaving: str) -> None:
    prompt.type("nonsense\r")
    prompt.wait_for("test [2]>")
    prompt.type(leaving)
    assert prompt.end() == 0


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("typed", "completed"),
    [
        ("stat", "status"),
        ("kv put --expect-v", "kv put --expect-version"),
        ("node show --output j", "node show --output json"),
        ("kv get us", "kv get user:1"),
        ("raftos kv get us", "raftos kv get user:1"),
        ("help kv ge", "help kv get"),
        ("kv get two", "kv get 'two words'"),
        ('kv get "two w', "kv get 'two words'"),
        ("kv ls --context=te", "kv ls --context=test"),
        ("kv get --context oth", "kv get --context other"),
        ("qui", "quit"),
    ],
)
def test_tab_completes_commands_options_keys_and_contexts(
    environment: dict[str, str], cluster: list[str], typed: str, completed: str
) -> None:
    contexts.put("other", contexts.Context(("http://127.0.0.1:9",), "ab" * 32, "lost"))
    contexts.put("test", contexts.load().contexts["test"])
    with Client() as client:
        client.kv.put("user:1", "1")
        client.kv.put("two words", "2")
    with Terminal([*RAFTOS, "shell"], environment) as prompt:
        prompt.wait_for("test>")
        prompt.type(typed + TAB)
        prompt.wait_until(lambda seen: f"test> {completed}" in seen.splitlines(), completed)


def test_completion_appends_a_space(environment: dict[str, str], cluster: list[str]) -> None:
    contexts.put("test", contexts.load().contexts["test"])
    with Client() as client:
        client.kv.put("lonely", "1")
    with Terminal([*RAFTOS, "shell"], environment) as prompt:
        prompt.wait_for("test>")
        prompt.type("kv ge" + TAB)
        prompt.wait_for("kv get")
        prompt.type("lon" + TAB)
        prompt.wait_for("kv get lonely")


def test_completion_is_silent_with_a_corrupt_contexts_file(home: Path) -> None:
    home.mkdir(parents=True)
    (home / "contexts.json").write_text("{")
    with Terminal([*RAFTOS, "shell"], {"RAFTOS_HOME": str(home)}) as prompt:
        prompt.wait_for("no cluster>")
        prompt.type(f"kv get {TAB}")
        prompt.wait_for("no cluster> kv get")
        prompt.type("\r")
        assert "damaged" not in prompt.wait_for("no cluster [2]>")


def test_file_options_complete_local_paths(environment: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "photograph.jpg").touch()
    with Terminal([*RAFTOS, "shell"], environment, directory=tmp_path) as prompt:
        prompt.wait_for("test>")
        prompt.type(f"kv put --file ph{TAB}")
        prompt.wait_for("kv put --file photograph.jpg")


def test_history_is_private_and_skips_lines_with_a_leading_space(
    environment: dict[str, str], home: Path
) -> None:
    first = (" kv put secret 1\rversion\r", "raftos 0.", "test>")
    for typed, expected, last in (first, ("\x1b[A", "version", "test> version")):
        with Terminal([*RAFTOS, "shell"], environment) as prompt:
            prompt.wait_for("test>")
            prompt.type(typed)
            prompt.wait_for(expected)
            prompts = prompt.wait_for_end(last).count("test>")
            prompt.type(CTRL_C)
            prompt.wait_for("test>", prompts + 1)
            prompt.type(CTRL_D)
            prompt.end()
    file = home / "shell_history"
    assert file.stat().st_mode & 0o777 == 0o600
    assert "secret" not in file.read_text()


def test_readable_history_file_is_made_private(environment: dict[str, str], home: Path) -> None:
    (home / "shell_history").touch(mode=0o644)
    with Terminal([*RAFTOS, "shell"], environment) as prompt:
        prompt.wait_for("test>")
        assert (home / "shell_history").stat().st_mode & 0o777 == 0o600


def test_shell_works_if_history_cannot_be_saved(environment: dict[str, str], home: Path) -> None:
    (home / "shell_history").mkdir()
    with Terminal([*RAFTOS, "shell"], environment) as prompt:
        prompt.wait_for("test>")
        assert "Cannot save the history" in prompt.seen
        prompt.type("version\r")
        prompt.wait_for("raftos 0.")


def test_no_prompt_if_stdout_is_piped(environment: dict[str, str]) -> None:
    cat = shutil.which("cat")
    assert cat is not None
    words = " ".join(f"'{word}'" for word in RAFTOS)
    with Terminal(["sh", "-c", f"{words} shell | {cat}"], environment) as terminal:
        terminal.type("version\r")
        terminal.wait_for("raftos 0.")
        assert not re.search(rb"\x1b|>", terminal.raw)


def test_ctrl_c_stops_the_whole_script(environment: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "script").write_text("kv watch a\nversion\n")
    words = " ".join(f"'{word}'" for word in RAFTOS)
    with Terminal(["sh", "-c", f"exec {words} shell < script"], environment, tmp_path) as terminal:
        with Client() as client:
            terminal.wait_until(lambda seen: bool(client.kv.put("a", "1")) and "PUT a" in seen)
        terminal.type(CTRL_C)
        assert terminal.end() == 130
        assert "raftos 0." not in terminal.seen


# Line parsing.


@pytest.mark.parametrize(
    ("line", "words", "word", "at"),
    [
        ("", [], "", 0),
        ("kv", [], "kv", 0),
        ("kv ", ["kv"], "", 3),
        ("kv get a", ["kv", "get"], "a", 7),
        ("kv get 'a b", ["kv", "get"], "a b", 7),
        ('kv get "a b" c', ["kv", "get", "a b"], "c", 13),
        ("kv get a\\ b", ["kv", "get"], "a b", 7),
        ("kv get it\\'s x", ["kv", "get", "it's"], "x", 13),
        ("kv ls --context=de", ["kv", "ls"], "--context=de", 16),
    ],
)
def test_partial_line_is_split_with_shell_quoting(line: str, words: list[str], word: str, at: int) -> None:
    assert Typed.of(line) == Typed(words, word, at)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("kv get a # it's a comment", "kv,get,a"),
        ("status #all", "status"),
        ("kv ls # all", "kv,ls"),
        ("fs rm /a #b # old", "fs,rm,/a,#b"),
        ("kv put colour #fff", "kv,put,colour,#fff"),
        ("kv put colour #fff # white", "kv,put,colour,#fff"),
        ("-o json kv put # > --ttl 5s", "-o,json,kv,put,#,>,--ttl,5s"),
        ("fs rm '>' \\| \"a \\\" b\"c ''", 'fs,rm,>,|,a " bc,'),
        ("chat send '--as=Ann B' room #1", "chat,send,--as=Ann B,room,#1"),
        ("'kv' 'put' tag <b>", "kv,put,tag,<b>"),
        ("kv put #a '#'", "kv,put,#a,#"),
        ("kv put ~ ~/a", "kv,put,~,~/a"),
        ("kv put a --file ~/a", "kv,put,a,--file,/home/ann/a"),
        ("fs put ~/a/ '~' /b", "fs,put,/home/ann/a/,~,/b"),
        ("cd ~", "cd,/home/ann"),
        ("exec n1 -- expr ~ > 2", "exec,n1,--,expr,~,>,2"),
    ],
)
def test_comments_and_home_leave_values_alone(line, words, monkeypatch):
    monkeypatch.setenv("HOME", "/home/ann")
    warnings = []
    assert syntax.split(line, warnings.append) == words.split(",")
    assert len(warnings) == line.count(" -- ")


@pytest.mark.parametrize("line", ["kv ls > keys", "fs cat /a >b", "fs rm /a && fs ls", "version | wc -l"])
def test_pipes_and_redirection_are_rejected(raftos, home, line):
    done = raftos("shell", stdin=line.encode())
    assert done.exit_code == 2
    assert done.stdout == ""
    assert "has no pipes" in done.stderr


def test_cd_changes_the_directory_of_later_commands(raftos, cluster, tmp_path, monkeypatch):
    monkeypatch.chdir("/")
    (tmp_path / "value").write_text("here")
    done = raftos("shell", stdin=f"cd {tmp_path}\ncd missing\nkv put a --file value\nkv get a".encode())
    assert done.exit_code == 2
    assert done.stdout.splitlines()[-1] == "here"
