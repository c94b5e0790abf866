"""The guides' file, key and task commands change nothing if one of their operands is an unset variable."""

import os
import re
import shlex
import subprocess
import sys
from itertools import takewhile
from pathlib import Path

import pytest

from raftos import Client
from tests.trees import write
from tests.unit.client.conftest import file_cluster as file_cluster
from tests.unit.client.conftest import home as home
from tests.unit.client.conftest import memory_cluster as memory_cluster
from tools.markdown import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

COMMAND = re.compile(r"(?:raftos |`)((?:fs|kv|task) [a-z-]+ [^`\n]+)")
CANCEL = "| xargs raftos task cancel"
DESTRUCTIVE = (
    "fs put -r site /upload",
    "fs get -r /www site --force",
    "fs sync site /www --delete",
    "fs sync --down /www site --delete",
    "fs rm -r /www",
    "fs mv /www /docs",
    "kv del --prefix config/",
    f"task ls --name factors --state pending -o name {CANCEL}",
)
"""Forms that the guides describe in words."""


def guide_commands():
    paths = [*sorted(ROOT.glob("docs/howto/*.md")), ROOT / "docs/reference/equivalent-commands.md"]
    pages = (page.read_text(encoding="utf-8") for page in paths)
    found = [command.replace("\\|", "|") for text in pages for command in COMMAND.findall(text)]
    return list(dict.fromkeys([*found, *DESTRUCTIVE]))


def lines_of(command):
    """Yield the command once for each operand, which is replaced by an unset variable."""
    own, separator, _ = command.partition(" -- ")
    lexer = shlex.shlex(own, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    words = list(takewhile(lambda word: word not in {"|", "||", "&&", ">", ">&", ")"}, lexer))
    rest = "-- true" if separator else CANCEL if CANCEL in command else ""
    for at, word in enumerate(words[2:], 2):
        is_value = words[:2] == ["kv", "put"] and at == 3  # It may be empty.
        if not (word.startswith("-") or is_value):
            yield f'raftos {shlex.join(words[:at])} "$UNSET" {shlex.join(words[at + 1 :])} {rest}'


def contents(client, directory):
    return {
        "keys": list(client.kv.list()),
        "files": [list(client.files.ls(folder)) for folder in ("/", "/docs", "/www")],
        "tasks": [(each.id, each.state) for each in client.tasks.list()],
        "local": {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")},
    }


def test_unset_variable_changes_nothing(file_cluster, tmp_path):
    directory = tmp_path / "work"
    names = (".env", "report.txt", "commands.txt", "site/index.html", "photos/a", "settings/colour")
    write({str(directory / name): "local" for name in names})
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    lines = [line for command in guide_commands() for line in lines_of(command)]
    assert len(lines) > 100
    assert any("--owner" in line and CANCEL in line for line in lines)
    with Client() as client:
        for path in ("/docs/report.txt", "/www/index.html", "/www/other.html"):
            client.files.put(path, b"stored")
        for key in ("config/colour", "staging/colour"):
            client.kv.put(key, "blue")
        client.tasks.submit(["true"], count=2, name="factors")
        before = contents(client, directory)
        for line in dict.fromkeys(lines):
            ran = subprocess.run(
                ["bash", "-o", "pipefail", "-c", f"unset UNSET; {line}"],
                cwd=directory, env=environment, input=b"y\n", capture_output=True, check=False, timeout=60,
            )  # fmt: skip
            assert contents(client, directory) == before, line
            assert ran.returncode != 0, line
