"""Retention, deletion and redaction as readers, snapshots and backups see them."""

import io
import re
import secrets
import sqlite3
from contextlib import closing

import pytest

from raftos.backup.index import open_index
from raftos.backup.repository import Repository, open_target
from raftos.chunks.content import name_of
from raftos.client.chat import Gap
from raftos.consensus.snapshots.format import Decoder
from raftos.errors import NotFound
from raftos.state.domains.files import Needed
from tests.waiting import wait_until


def stored_secret(cluster):
    (file,) = cluster.directory.rglob("state/*.sqlite3")
    with closing(sqlite3.connect(f"{file.as_uri()}?mode=ro", uri=True)) as db:
        wait_until("it is saved", lambda: db.execute("SELECT 1 FROM secrets").fetchall())
        return db.execute("SELECT ciphertext FROM secrets").fetchone()[0]


def state_in(snapshot):
    """Decompress a snapshot. A search of its compressed bytes misses a value that lz4 has split."""
    return b"".join(Decoder(io.BytesIO(snapshot)).chunks())


def snapshot_in(target):
    """Return the snapshot of a target's only backup."""
    repository = Repository(open_target(target), None)
    [manifest] = repository.manifests()
    with open_index(repository) as index:
        return b"".join(map(index.read, manifest.snapshot))


def test_readers_are_told_of_expired_messages(node, caplog):
    with node.client() as client:
        client.chat.create("short")
        for number in range(20):
            client.chat.send("short", f"alert {number}", sender="ann")
        hint = node.cli("chat", "search", "alert", "--limit", "15").output.splitlines()[-1]
        older = node.cli("chat", "search", "alert", *re.search(r"--cursor \d+", hint)[0].split())
        assert len(older.stdout.splitlines()) == 5
        assert node.cli("chat", "set", "short", "--keep", "1d").exit_code == 0
        assert "last 5, 1d" in node.cli("chat", "set", "short", "--keep-messages", "5").stdout
        wait_until("retention has run", lambda: client.chat.page("short").first == 16)

        shown = node.cli("chat", "history", "short", "--since", "3")
        assert "missed #4 to #15" in shown.stderr
        assert shown.exit_code == 0
        assert len(shown.stdout.splitlines()) == 5
        assert not node.cli("chat", "history", "short").stderr
        assert not node.cli("chat", "history", "short", "--since", "15").stderr
        assert not node.cli("chat", "history", "short", "--since", "3", "--last", "2").stderr
        assert len(list(client.chat.history("short", since=3))) == 5
        assert "missed #4 to #15" in caplog.text

        gaps = []
        with client.chat.follow("short", since=3, on_gap=gaps.append) as messages:
            assert [next(messages).sequence for _ in range(5)] == [16, 17, 18, 19, 20]
            assert gaps == [Gap("short", 4, 15)]
            assert node.cli("chat", "rm", "short", stdin=b"n\n").exit_code == 1
            assert node.cli("chat", "rm", "short", "--yes").exit_code == 0
            with pytest.raises(NotFound):
                next(messages)
        assert node.cli("chat", "rm", "short", "--yes").exit_code == 3


def test_later_snapshots_and_backups_lack_removed_data(node, tmp_path):
    def copies(name):
        """The states of a new snapshot and a new backup, and the bytes of all files of that backup."""
        for command in (("snapshot", "save", f"{name}.snapshot"), ("backup", "create", name, "--new-target")):
            result = node.cli(*command[:2], str(tmp_path / command[2]), *command[3:])
            assert result.exit_code == 0, result.output
        snapshots = [(tmp_path / f"{name}.snapshot").read_bytes(), snapshot_in(tmp_path / name)]
        files = [each.read_bytes() for each in (tmp_path / name).rglob("*") if each.is_file()]
        return b"".join([*map(state_in, snapshots), *files])

    word, content = secrets.token_hex(16), secrets.token_bytes(64)
    with node.client() as client:
        client.chat.create("ops")
        client.chat.send("ops", f"password {word}", sender="ann")
        client.files.put("/private", content)
        client.secrets.set("database", b"password")
        sealed = stored_secret(node)
        before = copies("before")
        assert [each in before for each in (word[8:24].encode(), content, sealed)] == [True] * 3
        assert client.batch([Needed(name_of(content))])[0].items
        client.chat.redact("ops", 1, sender="ann")
        client.files.rm("/private")
        assert node.cli("fs", "purge", "/private", "--yes").exit_code == 0
        client.secrets.remove("database")
        chunk = Needed(name_of(content))
        wait_until("the leader releases the chunk", lambda: not client.batch([chunk])[0].items)
    after = copies("after")
    assert [each in after for each in (word[8:24].encode(), content, sealed)] == [False] * 3
