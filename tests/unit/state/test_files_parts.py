"""Multipart uploads, and the order of recursive listings."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from raftos.levels import PARTS_QUOTA_SINCE
from raftos.state.command import Ok, Rejected
from raftos.state.domains import files
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder
from tests.unit.state.files import HOUR_MS, chunks_known, claim, put, settle, size_of
from tests.unit.state.multipart import add, begin, read

DAY_MS = 24 * HOUR_MS


@pytest.fixture
def cluster(feeders: Callable[..., Feeder]) -> Feeder:
    """A machine with the current feature level enabled."""
    feeder = feeders()
    enabled(feeder.machine)
    return feeder


def test_join_uses_the_latest_upload_of_each_part(cluster: Feeder) -> None:
    """Unused and replaced parts are released immediately, the others when the file expires."""
    whole = begin(cluster, "/b/x")
    second = add(cluster, whole, 2, "cd")
    replaced = add(cluster, whole, 1, "e")
    add(cluster, whole, 7, "f")
    first = add(cluster, whole, 1, "ab")
    [rejected] = cluster.do(files.Join(whole, (replaced, second)))
    assert isinstance(rejected, Rejected)
    cluster.ok(files.Join(whole, (first, second), expect_version=0, headers={"color": "blue"}))
    assert read(cluster, "/b/x") == "abcd"
    assert cluster.ask(files.Open("/b/x")).headers == {"color": "blue"}
    assert cluster.ask(files.Stat("/b")).size_bytes == size_of("abcd")
    settle(cluster)
    assert chunks_known(cluster) == set("abcd")
    cluster.ok(files.Copy("/b/x", "/c"))
    cluster.ok(files.Remove("/b/x"))
    cluster.now_ms += 8 * DAY_MS
    settle(cluster)
    assert read(cluster, "/c") == "abcd"
    cluster.ok(files.Remove("/c"))
    cluster.now_ms += 8 * DAY_MS
    settle(cluster)
    cluster.now_ms += 2 * HOUR_MS
    settle(cluster)
    assert chunks_known(cluster) == set()
    assert not cluster.rows()["file_parts"]
    cluster.machine.check()


def test_unjoined_upload_expires_a_week_after_its_last_part(cluster: Feeder) -> None:
    """Aborting releases it immediately, and it cannot claim chunks of its own."""
    whole, other = begin(cluster, "/b/x"), begin(cluster, "/b/y")
    assert isinstance(claim(cluster, whole, "a"), Rejected)
    cluster.now_ms += 6 * DAY_MS
    add(cluster, whole, 1, "a")
    add(cluster, other, 1, "b")
    cluster.ok(files.Abandon(other))
    settle(cluster)
    assert chunks_known(cluster) == {"a"}
    cluster.now_ms += 6 * DAY_MS
    settle(cluster)
    assert [each.path for each in cluster.ask(files.Uploads("/b/")).items] == ["/b/x"]
    cluster.now_ms += 2 * DAY_MS
    settle(cluster)
    assert chunks_known(cluster) == set()
    assert not cluster.ask(files.Uploads()).items
    cluster.machine.check()


def test_loosened_folder_is_deleted_when_empty(cluster: Feeder) -> None:
    cluster.ok(files.Mkdir("/b"))
    cluster.ok(files.Mkdir("/b/c/d"))
    assert isinstance(put(cluster, "/b/c/x", "a"), Ok)
    for path in ("/b/c/d", "/b/c"):
        cluster.ok(files.Loosen(path))
    assert [each.name for each in cluster.ask(files.List("/b/c")).items] == ["x"]
    [rejected] = cluster.do(files.Remove("/b/c", only_file=True))
    assert isinstance(rejected, Rejected)
    cluster.ok(files.Remove("/b/c/x"))
    assert not cluster.ask(files.List("/b")).items


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_walk_returns_sorted_names_for_any_prefix_and_cursor(cluster: Feeder, seed: int) -> None:
    random = Random(seed)
    names = {
        "/".join(random.choices(["a", "ab", "b", "b!", "b0", "c"], k=random.randint(1, 3))) for _ in range(40)
    }
    existing = [name for name in sorted(names, key=len) if isinstance(put(cluster, f"/top/{name}", "a"), Ok)]
    made = [
        name for name in ("a", "empty", "b!/e") if isinstance(cluster.do(files.Mkdir(f"/top/{name}"))[0], Ok)
    ]
    existing = sorted([*existing, *(f"{name}/" for name in made)])
    for _ in range(100):
        after = random.choice(["", "a", "a/", "b/z", random.choice(existing)])
        prefix = random.choice(["", "a", "a/", "b", "b!/", random.choice(existing)[:3]])
        limit = random.choice([1, 3, 1000])
        found = cluster.ask(files.Walk("/top", prefix, after, limit=limit))
        expected = [each for each in existing if each.startswith(prefix) and each > after]
        assert [each.name for each in found.items] == expected[:limit]
        assert found.more == (len(expected) > limit)
        flat = cluster.ask(files.Walk("/top", prefix, after, deep=False))
        cut = {
            prefix + each[len(prefix) :].partition("/")[0] + "/" * ("/" in each[len(prefix) :])
            for each in existing
            if each.startswith(prefix)
        }
        assert [each.name for each in flat.items] == sorted(each for each in cut if each > after)


def test_join_with_too_many_unused_parts_releases_none(cluster: Feeder, monkeypatch) -> None:
    monkeypatch.setattr("raftos.state.domains.files.apply_multipart.MAX_UNUSED_PARTS", 1)
    whole = begin(cluster, "/b/x")
    parts = tuple(add(cluster, whole, number, text) for number, text in enumerate("abc", 1))
    [rejected] = cluster.do(files.Join(whole, parts[:1]))
    settle(cluster)
    assert chunks_known(cluster) == set("abc")
    assert rejected.code == "conflict"
    cluster.ok(files.Join(whole, parts[:2]))
    settle(cluster)
    assert chunks_known(cluster) == set("ab")


@pytest.mark.parametrize("level", [PARTS_QUOTA_SINCE - 1, PARTS_QUOTA_SINCE])
def test_parts_count_together_against_a_quota(feeders: Callable[..., Feeder], level: int) -> None:
    """The replaced file, a replaced part and other uploads do not count."""
    cluster = feeders()
    enabled(cluster.machine, level)
    put(cluster, "/b/x", "ab")
    cluster.ok(files.Set("/b", quota_bytes=size_of("abc")))
    add(cluster, begin(cluster, "/b/other"), 1, "a")
    whole = begin(cluster, "/b/x")
    for number in (1, 2, 3, 3):
        add(cluster, whole, number, "c")
    upload = cluster.new_id()
    claim(cluster, upload, "d")
    [result] = cluster.do(files.Part(whole, 4, upload, size_of("d")))
    assert isinstance(result, Rejected if level == PARTS_QUOTA_SINCE else Ok)


def test_unfinished_parts_are_measured_under_their_path(cluster: Feeder) -> None:
    add(cluster, begin(cluster, "/b.other/x"), 1, "a")
    whole = begin(cluster, "/b/x")
    part = add(cluster, whole, 1, "bc")
    assert cluster.ask(files.Retained("/")).unfinished_bytes == size_of("abc")
    assert cluster.ask(files.Retained("/b")).unfinished_bytes == size_of("bc")
    cluster.ok(files.Join(whole, (part,)))
    assert cluster.ask(files.Retained("/b")).unfinished_bytes == 0
