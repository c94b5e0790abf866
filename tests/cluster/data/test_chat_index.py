"""Each member's own search index on real daemons: its first build, erasure, damage and restarts."""

import sqlite3
from contextlib import closing, suppress
from itertools import islice

import pytest

from bench.harness.chat_posts import prose
from tests.compat.releases import PREVIOUS, build
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(240)]

MESSAGES = 50_000


def index_files(cluster):
    return sorted(cluster.directory.rglob("state/search/*.index"))


def is_indexed(cluster, word):
    """Whether any member's index has the word. FTS5 omits what a term shares with its predecessor."""
    for file in index_files(cluster):
        with suppress(FileNotFoundError):
            if word[4:].encode() in file.read_bytes():
                return True
    return False


def test_index_is_built_on_demand_and_follows_the_state(cluster, tmp_path):
    with cluster.client() as client:
        for room in ("large", "small"):
            client.chat.create(room)
        for word in ("swordfish1", "marmalade2", "xylophone3"):
            client.chat.send("small", f"password {word}", sender="ann")
        lines = "\n".join(islice(prose(), MESSAGES)).encode()
        assert cluster.cli("chat", "send", "large", "-", "--lines", stdin=lines).exit_code == 0
        assert len(client.chat.search("password", room="small").items) == 3
    assert index_files(cluster) == []

    def found_by_each(text):
        results = []
        for member in cluster.members:
            with cluster.client(member) as client:
                results.append([each.sequence for each in client.chat.search(text)])
        return results

    assert found_by_each("password") == [[3, 2, 1]] * 3
    wait_until("every member has an index", lambda: len(index_files(cluster)) == 6, limit_s=60)
    assert is_indexed(cluster, "swordfish1")
    for state in cluster.directory.rglob("state/state*.sqlite3"):
        with closing(sqlite3.connect(f"{state.as_uri()}?mode=ro", uri=True)) as db:
            assert db.execute("SELECT count(*) FROM chat_spellings_idx").fetchone() == (0,)

    with cluster.client() as client:
        client.chat.redact("small", 1, sender="ann")
        client.chat.edit("small", 2, "a new password", sender="ann")
    assert found_by_each("password") == [[3, 2]] * 3
    assert found_by_each('"new password"') == [[2]] * 3
    for word in ("swordfish1", "marmalade2"):
        wait_until("the word is erased", lambda word=word: not is_indexed(cluster, word), limit_s=90)

    wait_until("the indexes are whole", lambda: len(index_files(cluster)) == 6, limit_s=60)
    for file in index_files(cluster):
        file.write_bytes(bytes(file.stat().st_size))
    assert found_by_each("xylophone3") == [[3]] * 3
    wait_until("the index is rebuilt", lambda: is_indexed(cluster, "xylophone3"), limit_s=60)

    previous = build(PREVIOUS, tmp_path / "previous")
    variables = {"RAFTOS_ENDPOINTS": cluster.members[0].endpoint, "RAFTOS_TOKEN": cluster.dev.context().token}
    assert "xylophone3" in previous.cli("chat", "search", "xylophone3", home=tmp_path, variables=variables)

    assert cluster.cli("chat", "rm", "small", "--yes").exit_code == 0
    assert found_by_each("password") == [[]] * 3
    wait_until("the room's words are erased", lambda: not is_indexed(cluster, "xylophone3"), limit_s=90)
