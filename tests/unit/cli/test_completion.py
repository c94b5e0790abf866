"""Tests of `raftos completion` in a real bash, and in zsh and fish if they are installed."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftos.client import Client, contexts
from raftos.dev.cluster import DevCluster
from raftos_cli.common.completion import SHELLS
from tests.unit.cli.conftest import Raftos
from tests.unit.cli.terminal import CTRL_U, RAFTOS, TAB, Terminal

START = {
    "bash": ["bash", "--norc", "--noprofile", "-i"],
    "zsh": ["zsh", "-f", "-i"],
    "fish": ["fish", "--no-config", "-i"],
}
INSTALL = {
    "bash": "PS1=; bind 'set enable-bracketed-paste off'; eval \"$(raftos completion bash)\"",
    "zsh": 'PS1=; autoload -U compinit; compinit -u; eval "$(raftos completion zsh)"',
    "fish": "function fish_prompt; end; raftos completion fish | source",
}
EXTRA_S = 1.5
"""The extra seconds that completion may take with an unresponsive cluster, allowing for a busy host."""

shells = pytest.mark.parametrize(
    "shell",
    [
        pytest.param(
            name,
            marks=[
                pytest.mark.nightly,
                pytest.mark.skipif(
                    name != "bash" and shutil.which(name) is None and "CI" not in os.environ,
                    reason=f"{name} is not installed",
                ),
            ],
        )
        for name in SHELLS
    ],
)


@pytest.fixture
def names(cluster: list[str]) -> None:
    """Create keys and contexts for the tests to complete."""
    with Client() as client:
        client.kv.put("user:1:name", "1")
        client.kv.put("it is", "2")
        client.kv.put("x,y", "3")
        client.kv.put("dir/sub/key", "4")
    contexts.put("other", contexts.Context(("http://127.0.0.1:9",), "ab" * 32, "lost"))
    contexts.put("test", contexts.load().contexts["test"])


@pytest.fixture
def environment(home: Path, tmp_path: Path) -> dict[str, str]:
    """Return an environment with `raftos` on the PATH and none of the user's shell configuration."""
    program = tmp_path / "bin" / "raftos"
    program.parent.mkdir()
    words = " ".join(f"'{word}'" for word in RAFTOS)
    program.write_text(f'#!/bin/sh\nexec {words} "$@"\n')
    program.chmod(0o755)
    path = f"{program.parent}:{os.environ['PATH']}"
    return {"RAFTOS_HOME": str(home), "PATH": path, "HOME": str(tmp_path), "LC_ALL": "C.UTF-8"}


@contextmanager
def completing(shell: str, environment: dict[str, str], directory: Path) -> Iterator[Terminal]:
    """Start a shell in a terminal, and install completion as the help describes."""
    with Terminal(START[shell], environment, directory) as terminal:
        terminal.type(f"{INSTALL[shell]}; clear; echo rea''dy\r")
        terminal.wait_until(lambda seen: "ready" in seen.split(), "ready")
        yield terminal


TYPED = {
    "raftos stat": "raftos status",
    "raftos kv ge": "raftos kv get",
    "raftos kv put --expect-v": "raftos kv put --expect-version",
    "raftos kv get user": "raftos kv get user:1:name",
    "raftos kv get user:1": "raftos kv get user:1:name",
    "raftos kv get it": "raftos kv get it\\ is",
    "raftos kv get x": "raftos kv get x,y",
    "raftos kv get di": "raftos kv get dir/sub/key",
    "raftos kv get --context oth": "raftos kv get --context other",
    "raftos kv put --file photo": "raftos kv put --file photograph.jpg",
}


@shells
def test_shell_completes_commands_options_keys_contexts_and_files(
    names: None, environment: dict[str, str], tmp_path: Path, shell: str
) -> None:
    (tmp_path / "photograph.jpg").touch()
    with completing(shell, environment, tmp_path) as terminal:
        for typed, completed in TYPED.items():
            terminal.type(typed)
            terminal.press_until_end(TAB, completed)
            terminal.type(CTRL_U)
            # Check only the end: input typed before the shell started may be echoed above.
            terminal.wait_until(lambda seen, word=completed: not seen.endswith(word), "empty line")  # type: ignore[misc]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("raftos node show n", ["n1", "n2", "n3"]),
        ("raftos leader transfer n2", ["n2"]),
        ("raftos kv del u", ["user:1:name"]),
        ("raftos kv get user:1:", ["name"]),
        ('raftos kv get "it', ["it is"]),
        ("raftos quota set kv.", ["kv.keys", "kv.locks"]),
        ("raftos context use o", ["other"]),
        ("raftos kv ls --context=o", ["other"]),
        ("raftos kv get x ", []),
        ("raftos lock show ", []),
        ("raftos completion ", ["bash", "zsh", "fish"]),
    ],
)
def test_bash_completions_start_after_the_last_word_break(names: None, line: str, offered: list[str]) -> None:
    assert complete_with_retries(line) == [f"plain,{name}" for name in offered]


@pytest.mark.nightly
def test_large_folder_hides_no_key(cluster):
    with Client() as client:
        for key in ("app/settings", *(f"app/cache/{number:03}" for number in range(120))):
            client.kv.put(key, "")
        client.tasks.submit(["true"], name="train")
    assert complete_with_retries("raftos kv get app/") == ["plain,app/cache/", "plain,app/settings"]
    assert "plain,app/cache/" in complete_with_retries("raftos kv get app/cache/")
    assert complete_with_retries("raftos task show tr") == ["plain,train"]


def complete_with_retries(line: str) -> list[str]:
    """Return the completions of a line, retrying twice because a slow cluster yields none."""
    return complete(line) or complete(line) or complete(line)


def complete(line: str, **environment: str) -> list[str]:
    """Return the completions that bash receives for a line, and assert that stderr is empty."""
    asked = {"_RAFTOS_COMPLETE": "bash_complete", "COMP_LINE": line, "COMP_WORDBREAKS": " \t\n\"'@><=;|&(:"}
    done = subprocess.run(
        RAFTOS, env={**os.environ, **asked, **environment}, check=False, capture_output=True, text=True
    )
    assert done.stderr == ""
    return done.stdout.split("\n")[:-1] if done.stdout.strip() else []


def taken_s(line: str) -> float:
    before_s = time.monotonic()
    complete(line)
    return time.monotonic() - before_s


@pytest.mark.parametrize(
    "options", ["--endpoint http://127.0.0.1:9", "--context nowhere", "--endpoint nonsense"]
)
def test_completion_is_empty_and_silent_without_a_cluster(names: None, options: str) -> None:
    assert complete(f"raftos {options} kv get ") == []


def test_corrupt_contexts_file_does_not_break_completion(home: Path) -> None:
    home.mkdir()
    (home / "contexts.json").write_text("{")
    assert complete("raftos kv get ") == []
    assert complete("raftos --context ") == []
    assert complete("raftos kv ge") == ["plain,get"]


def test_unresponsive_member_delays_completion_only_briefly(names: None, cluster: list[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        member = f"http://127.0.0.1:{silent.getsockname()[1]}"
        usual_s = min(taken_s("raftos kv get ") for _ in range(3))
        assert min(taken_s(f"raftos --endpoint {member} kv get ") for _ in range(3)) < usual_s + EXTRA_S


def test_completion_script_is_printed_for_each_shell(raftos: Raftos) -> None:
    for shell in SHELLS:
        shown = raftos("completion", shell)
        assert shown.exit_code == 0
        assert shown.stderr == ""
        assert "_RAFTOS_COMPLETE" in shown.stdout
    assert raftos("completion", "tcsh").exit_code == 2


def test_member_numbers_of_a_stopped_dev_cluster_are_completed(home: Path) -> None:
    assert complete("raftos dev kill ") == []
    DevCluster.create(home / "dev" / "data", 3)
    (home / "dev" / "current").write_text(str(home / "dev" / "data"))
    assert complete("raftos dev kill ") == ["plain,1", "plain,2", "plain,3"]


@shells
def test_transfers_complete_local_and_remote_paths(file_cluster, environment, tmp_path, shell) -> None:
    (tmp_path / "photograph.jpg").touch()
    with Client() as client:
        client.files.put("/zebra/stripe", b"")
    completions = {
        "raftos fs put photo": "raftos fs put photograph.jpg",
        "raftos fs put a photo": "raftos fs put a photograph.jpg",
        "raftos fs put a /zebra/s": "raftos fs put a /zebra/stripe",
        "raftos fs get zebra/s": "raftos fs get zebra/stripe",
        "raftos fs get /a photo": "raftos fs get /a photograph.jpg",
        "raftos fs sync --down /zebra/s": "raftos fs sync --down /zebra/stripe",
        "raftos fs sync --down /a photo": "raftos fs sync --down /a photograph.jpg",
    }
    if shell == "bash":  # It continues into a folder, because no space follows it.
        completions["raftos fs cat /ze"] = "raftos fs cat /zebra/stripe"
    with completing(shell, environment, tmp_path) as terminal:
        for typed, completed in completions.items():
            terminal.type(typed)
            terminal.press_until_end(TAB, completed)
            terminal.type(CTRL_U)
            terminal.wait_until(lambda seen, word=completed: not seen.endswith(word), "empty line")
