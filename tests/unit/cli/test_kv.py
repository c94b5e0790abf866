"""Tests of `raftos kv` import, export, edit, watch, delete and transactions."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from raftos.client import Client
from raftos_cli.kv.values import preview
from tests.unit.cli.conftest import Raftos
from tests.unit.cli.terminal import RAFTOS
from tests.waiting import wait_until

pytestmark = pytest.mark.usefixtures("cluster")

Spoil = Callable[[Path], object]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    made = tmp_path / "config"
    (made / "db").mkdir(parents=True)
    (made / "app.yaml").write_text("mode: blue\n")
    (made / "db" / "host").write_text("pg1")
    return made


def test_import_and_export_round_trip_and_write_only_changes(
    raftos: Raftos, folder: Path, tmp_path: Path
) -> None:
    imported = raftos("kv", "import", str(folder), "--prefix", "c/")
    assert imported.exit_code == 0
    assert imported.stdout == "c/app.yaml: written\nc/db/host: written\n"
    (folder / "db" / "host").write_text("pg2")
    assert raftos("kv", "import", str(folder), "--prefix", "c/").stdout == "c/db/host: written\n"
    assert raftos("kv", "export", str(tmp_path / "back"), "--prefix", "c/").exit_code == 0
    for file in ("app.yaml", "db/host"):
        assert (tmp_path / "back" / file).read_text() == (folder / file).read_text()
    (folder / "db" / "host").write_text("mine")
    assert raftos("kv", "export", str(folder), "--prefix", "c/").exit_code == 4
    assert (folder / "db" / "host").read_text() == "mine"
    assert raftos("kv", "export", str(folder), "--prefix", "c/", "--overwrite").exit_code == 0
    assert (folder / "db" / "host").read_text() == "pg2"


@pytest.mark.parametrize(
    ("spoil", "why"),
    [
        (lambda file: file.write_bytes(b"x" * (1024 * 1024 + 1)), "1,048,576 bytes"),
        (lambda file: file.symlink_to("app.yaml"), "not a regular file"),
        (os.mkfifo, "not a regular file"),
    ],
    ids=["too large", "link", "pipe"],
)
def test_import_with_an_invalid_file_writes_nothing(
    raftos: Raftos, folder: Path, spoil: Spoil, why: str
) -> None:
    """The invalid file sorts last, after files that could have been written."""
    spoil(folder / "zz")
    refused = raftos("kv", "import", str(folder))
    assert refused.exit_code == 2
    assert str(folder / "zz") in refused.stderr
    assert why in refused.stderr
    assert raftos("kv", "ls", "--keys-only").stdout == ""


@pytest.mark.parametrize("key", ["../x", "/x", "a//b", "a/b/c"])
def test_export_rejects_keys_that_are_not_valid_paths(raftos: Raftos, tmp_path: Path, key: str) -> None:
    for each in ("a/b", key):
        assert raftos("kv", "put", each, "1").exit_code == 0
    refused = raftos("kv", "export", str(tmp_path / "out" / "deep"))
    assert refused.exit_code == 2
    assert "nothing was exported" in refused.stderr
    assert not (tmp_path / "out").exists()


def editor(monkeypatch: pytest.MonkeyPatch, program: str) -> None:
    """Set EDITOR to a shell script that receives the file as `$1`."""
    monkeypatch.delenv("VISUAL", raising=False)
    monkeypatch.setenv("EDITOR", f"sh -c '{program}' sh")


def test_edit_writes_the_value_without_the_editors_final_newline(
    raftos: Raftos, monkeypatch: pytest.MonkeyPatch
) -> None:
    raftos("kv", "put", "motd", "hello")
    editor(monkeypatch, 'echo world >> "$1"')
    assert raftos("kv", "edit", "motd").exit_code == 0
    assert raftos("kv", "edit", "new.txt").exit_code == 0
    assert [raftos("kv", "get", key, "--raw").stdout for key in ("motd", "new.txt")] == [
        "helloworld",
        "world",
    ]
    editor(monkeypatch, "true")
    assert "unchanged" in raftos("kv", "edit", "motd").stderr


def test_failing_or_missing_editor_changes_nothing(raftos: Raftos, monkeypatch: pytest.MonkeyPatch) -> None:
    raftos("kv", "put", "motd", "hello")
    editor(monkeypatch, 'echo broken > "$1"; exit 3')
    assert raftos("kv", "edit", "motd").exit_code == 1
    monkeypatch.setenv("EDITOR", "no-such-editor")
    assert "set EDITOR" in raftos("kv", "edit", "motd").stderr
    assert raftos("kv", "get", "motd").stdout == "hello\n"


def test_edit_conflict_keeps_the_new_value_and_saves_the_draft(
    raftos: Raftos, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    raftos("kv", "put", "motd", "hello")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    other = f'{sys.executable} -c "from raftos import Client; Client().kv.put(\\"motd\\", \\"theirs\\")"'
    editor(monkeypatch, f'echo mine > "$1"; {other}')
    refused = raftos("kv", "edit", "motd")
    [kept] = tmp_path.glob("raftos-*")
    assert refused.exit_code == 4, refused.stderr
    assert str(kept) in refused.stderr, refused.stderr
    assert kept.read_text() == "mine\n"
    assert raftos("kv", "get", "motd").stdout == "theirs\n"


def test_watch_runs_a_command_per_change_despite_failures(tmp_path: Path) -> None:
    seen = tmp_path / "seen"
    program = f'echo "$RAFTOS_CHANGE $RAFTOS_KEY $(cat)" >> {seen}; exit 1'
    command = [*RAFTOS, "kv", "watch", "c/", "--prefix", "--since", "0", "--", "sh", "-c", program]
    with Client() as client, subprocess.Popen(command, stderr=subprocess.DEVNULL) as watching:
        try:
            client.kv.put("c/a", "1")
            wait_until("the put is seen", lambda: seen.exists() and "put" in seen.read_text())
            client.kv.delete("c/a")
            wait_until("the deletion is seen", lambda: "delete" in seen.read_text())
            watching.send_signal(signal.SIGINT)
            assert watching.wait(10) == 130
        finally:
            watching.kill()
    assert seen.read_text() == "put c/a 1\ndelete c/a \n"


@pytest.mark.parametrize("arguments", [["--prefix"], [], ["a", "--all"]])
def test_delete_needs_either_a_key_or_all(raftos: Raftos, arguments: list[str]) -> None:
    raftos("kv", "put", "a", "1")
    refused = raftos("kv", "del", *arguments)
    assert refused.exit_code == 2
    assert "--all" in refused.stderr
    assert raftos("kv", "ls", "--keys-only").stdout == "a\n"
    assert raftos("kv", "del", "--all").stdout == "1 deleted\n"


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (b"db:\n  host: pg1\r\n", "db:\u23ce  host: pg1\u23ce"),
        (b"\x00\x01" * 1500, "<3000 bytes>"),
        (b"\xff", "<1 bytes>"),
        ("\u00e9".encode() * 100, "\u00e9" * 39 + "\u2026"),
        (b"a\x1b[31m", "a\ufffd[31m"),
    ],
)
def test_preview_shows_text_on_one_line_and_binary_as_a_size(value: bytes, shown: str) -> None:
    assert preview(value) == shown


def test_transactions_compare_versions_revisions_and_values(raftos: Raftos) -> None:
    raftos("kv", "put", "a=b", "1")
    assert raftos("kv", "txn", "--if-version", "a=b=1", "--put", "c=2").exit_code == 0
    assert raftos("kv", "txn", "--if-version", "a=b=2", "--put", "c=3").exit_code == 4
    revision = Client().kv.get("a=b").revision
    assert raftos("kv", "txn", "--if-revision", f"a=b={revision}", "--del", "c").exit_code == 0
    for value, exit_code in (("blue", 4), ("1", 0)):
        raftos("kv", "put", "mode", "1")
        assert raftos("kv", "txn", "--if-value", f"mode={value}", "--put", "mode=2").exit_code == exit_code
