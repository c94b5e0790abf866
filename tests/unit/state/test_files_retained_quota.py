"""The quota on deleted files and old versions. Each letter of a file is one chunk."""

from random import Random

import pytest

from raftos.state.command import Ok
from raftos.state.domains import files
from tests.unit.enabling import enabled
from tests.unit.state.file_history import purge
from tests.unit.state.files import GROUP, claim, hash_of, put, put_many, settle, size_of
from tests.unit.state.files_model import Tree, some_path, step


def limit(cluster, path, size_bytes):
    cluster.ok(files.Mkdir(path))
    cluster.ok(files.Set(path, retained_quota_bytes=size_bytes))


def used(cluster, path="/d"):
    cluster.machine.check()
    return cluster.ask(files.Retained(path)).charged_bytes


@pytest.fixture
def cluster(feeders):
    feeder = feeders()
    enabled(feeder.machine)
    limit(feeder, "/d", size_of("abc"))
    return feeder


def test_appends_count_only_their_replaced_tails(cluster):
    for lines in range(1, 102):
        upload, sizes = cluster.new_id(), (1_000_000, 10 * lines)
        cluster.ok(files.Claim(upload, 0, GROUP, (hash_of("a"), hash_of(str(lines))), sum(sizes), 0, sizes))
        cluster.ok(files.Commit(upload, "/d/log", sum(sizes), "0" * 64))
    assert used(cluster) == 10 * sum(range(101))


def test_exceeded_quota_rejects_contents_until_a_purge(cluster):
    for text in ("abc", "d", "e"):
        assert isinstance(put(cluster, "/d/sub/f", text), Ok)
    whole, upload = cluster.new_id(), cluster.new_id()
    cluster.ok(files.Begin(whole, "/d/g"))
    claim(cluster, upload, "x")
    part = cluster.ok(files.Part(whole, 1, upload, size_of("x")))["content"]
    for result in (
        put(cluster, "/d/g", "x"),
        *cluster.do(files.Copy("/d/sub/f", "/d/g"), files.Join(whole, (part,))),
    ):
        assert result.code == "limit_reached"
        assert "fs purge" in result.message
    assert [each.get("code") for each in put_many(cluster, {"/d/g": "x", "/d2/g": "x"})] == [
        "limit_reached",
        None,
    ]
    cluster.ok(files.Remove("/d/sub/f"))
    cluster.ok(files.Restore("/d/sub/f"))
    cluster.ok(files.Remove("/d", recursive=True))
    assert put(cluster, "/d/g", "x").code == "limit_reached"
    purge(cluster, "/d")
    assert used(cluster) == 0
    assert isinstance(put(cluster, "/d/g", "x"), Ok)


def test_restore_and_purge_release_their_part(cluster):
    for path, text in {"/d/f": "a", "/d/t/u/x": "bc", "/d/t/y": "d", "/d/t/z": "e"}.items():
        put(cluster, path, text)
    for command, charged in (
        (files.Remove("/d/f"), "a"),
        (files.Remove("/d/t", recursive=True), "abcde"),
        (files.Restore("/d/f"), "bcde"),
        (files.Restore("/d/t/u", to="/d/u"), "de"),
        (files.Purge("/d/t/y"), "e"),
        (files.Restore("/d/t"), ""),
    ):
        cluster.ok(command)
        assert used(cluster) == size_of(charged), command


def test_quota_can_be_changed_and_removed(cluster):
    for text in ("ab", "c"):
        put(cluster, "/d/f", text)
    limit(cluster, "/d", 0)
    cluster.ok(files.Set("/d", copies=3))
    assert put(cluster, "/d/f", "x").code == "limit_reached"
    limit(cluster, "/d", files.INHERITED)
    assert isinstance(put(cluster, "/d/f", "x"), Ok)
    assert used(cluster) is None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_nested_charges_end_with_their_retention(cluster, seed):
    random, tree, reader, paths = Random(seed), Tree(), cluster.machine.reader(), ("/", "/a", "/a/b")
    for path in paths:
        limit(cluster, path, 2**40)
    peak = 0
    for _ in range(15):
        for _ in range(10):
            step(random, cluster, reader, tree)
        purge(cluster, some_path(random))
        assert used(cluster, "/") <= cluster.ask(files.Retained("/")).size_bytes
        peak = max(peak, used(cluster, "/"))
    reader.close()
    cluster.now_ms += files.KEEP_MS
    settle(cluster)
    assert peak > 0
    assert [used(cluster, path) for path in paths] == [0, 0, 0]
