"""Locks as keys, and what the first release's contexts and stored events need."""

import os
import pty
import subprocess
from itertools import islice

import pytest

from raftos import Client
from raftos.api.http.sse import Filter
from raftos.client.following import Bookmark
from raftos.errors import Conflict, Unauthorized
from raftos.levels import LEVEL
from raftos.member.auth.credentials import Credentials
from tests.cluster.harness.daemons import running_cluster
from tests.compat.releases import CURRENT
from tests.waiting import wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("usage"), 1) as made:
        made.start()
        wait_until("the level is enabled", lambda: made.status(made.members[0])["level"] == LEVEL)
        yield made


@pytest.fixture
def client(cluster):
    with Client(cluster.dev.endpoints, token=cluster.dev.secret().hex()) as made:
        yield made
        made.kv.delete_all()
        made.kv.delete_prefix("lock/")


def test_only_the_right_secret_is_a_token(cluster):
    with Client(cluster.dev.endpoints, token="ab" * 32) as other, pytest.raises(Unauthorized):
        other.status()
    secret = cluster.dev.secret()
    assert Credentials([secret]).identify(secret.hex()) is None
    assert Credentials([secret], accept_secret=True).identify("é") is None


@pytest.mark.parametrize(("key", "prefix"), [("lock/a", False), ("lock/", True)])
def test_lock_changes_are_key_changes(client, key, prefix):
    with client.kv.watch(key, prefix=prefix, values=True) as live:
        start = live.revision
        held = client.lock.acquire("a")
        taken = next(live)
        assert taken.kind == "put"
        assert taken.key == "lock/a"
        assert taken.version == 1
        assert taken.revision == held.token
        assert taken.value == client.kv.get("lock/a").value
        assert next(client.kv.watch(key, prefix=prefix, values=True, since=start)) == taken
        client.lock.release("a", held.token)
        client.kv.put("lock/a", "one")
        client.kv.put("lock/a", "two", ttl_s=0.001)
        seen = [(each.kind, each.value) for each in islice(live, 4)]
    assert seen == [("delete", None), ("put", b"one"), ("put", b"two"), ("expire", None)]
    replayed = client.kv.watch(key, prefix=prefix, since=start)
    assert [each.kind for each in islice(replayed, 5)] == ["put", "delete", "put", "put", "expire"]


@pytest.mark.parametrize("prefix", ["", "lock"])
def test_shorter_prefixes_omit_locks(client, prefix):
    mirror, locks = client.kv.mirror(prefix), client.kv.mirror("lock/")
    with client.kv.watch(prefix, prefix=True) as changes:
        for key in ("lock/a", "lock/a", "locker"):
            client.kv.put(key, "x")
        assert next(changes).key == "locker"
    wait_until("the mirrors are current", lambda: "locker" in mirror and "lock/a" in locks)
    assert list(mirror) == ["locker"]


def test_lock_events_stored_by_the_first_release_are_served():
    event = {"type": "kv.deleted", "key": "lock/a", "expired": True}
    assert Filter().select(event) == Filter(subject="lock/a").select(event) == event
    assert Filter(frozenset({"kv.deleted"})).select(event) is None


def test_bookmarks_have_the_cluster_revision(client):
    client.chat.create("room")
    revision = client.kv.put("a", "1").revision
    for follower in (client.events(), client.chat.follow("room")):
        with follower:
            news = (each for batch in iter(follower.news, []) for each in batch)
            assert next(each for each in news if isinstance(each, Bookmark)).revision >= revision


@pytest.mark.parametrize("kind", [bytearray, memoryview])
def test_put_accepts_buffers(client, kind):
    client.kv.put("a", kind(b"\xff"))
    assert client.kv.get("a").value == b"\xff"


def test_ordinary_key_is_a_lock_without_owner_or_expiry(cluster, client):
    client.kv.put("lock/a", "text")
    assert [(each.owner, each.expires_in_s) for each in client.lock.list()] == [("unknown", None)]
    assert "unknown" in cluster.cli("lock", "show").stdout
    with pytest.raises(Conflict):
        client.lock.acquire("a", wait_s=0)


@pytest.mark.nightly
@pytest.mark.parametrize(("answer", "flags", "code"), [(b"n\n", [], 1), (b"y\n", [], 0), (b"", ["--yes"], 0)])
def test_risky_delete_asks_on_a_terminal(cluster, client, answer, flags, code):
    client.kv.put("lock/a", "1")
    command = [CURRENT.bin / "raftos", "kv", "del", "--prefix", "lock/", *flags]
    outer, inner = pty.openpty()
    with os.fdopen(outer, "wb", 0) as keyboard, os.fdopen(inner) as terminal, cluster.environment():
        keyboard.write(answer)
        done = subprocess.run(command, stdin=terminal, stderr=terminal, check=False, timeout=30)
    assert (done.returncode, len(list(client.kv.list("lock/")))) == (code, code)
