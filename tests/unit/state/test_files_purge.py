"""Purging deleted files and old versions."""

from itertools import count

import pytest

from raftos.errors import NotFound
from raftos.levels import COMPLETE_PURGE_SINCE
from raftos.state.command import MAX_ROWS
from raftos.state.domains import files
from raftos.state.domains.files import purge as purging
from raftos.state.domains.files import retention
from raftos.state.domains.files.contents import VERSION
from tests.unit.enabling import enabled
from tests.unit.state.file_history import cluster, purge, versions
from tests.unit.state.files import HOUR_MS, chunks_known, claim, put, put_many, settle, size_of

__all__ = ["cluster"]  # Imported fixtures.


@pytest.fixture
def history(cluster):
    for path, texts in {
        "/d/live": "ab",
        "/d/gone": "c",
        "/d/t/x": "de",
        "/d/t/u/y": "f",
        "/d0": "gh",
    }.items():
        for text in texts:
            put(cluster, path, text)
    cluster.ok(files.Remove("/d/gone"))
    cluster.ok(files.Remove("/d/t", recursive=True))
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize("step_rows", [1, purging.STEP_ROWS])
@pytest.mark.parametrize(
    ("path", "erased"),
    [
        ("/", "acdefg"),
        ("/d", "acdef"),
        ("/d/live", "a"),
        ("/d/gone", "c"),
        ("/d/t", "def"),
        ("/d/t/x", "de"),
        ("/d/t/u", "f"),
        ("/none", ""),
    ],
)
def test_purge_erases_exactly_what_is_retained_at_a_path(history, monkeypatch, path, erased, step_rows):
    monkeypatch.setattr(purging, "STEP_ROWS", step_rows)
    assert history.ask(files.Retained(path)).size_bytes == size_of(erased)
    purge(history, path)
    assert chunks_known(history) == set("abcdefgh") - set(erased)
    assert history.ask(files.Retained(path)).size_bytes == 0
    assert versions(history, "/d/live")[0] == 2


def test_rest_of_a_deleted_folder_can_be_restored(history):
    purge(history, "/d/t/x")
    assert history.ok(files.Restore("/d/t"))["files"] == 1


def test_purge_keeps_contents_that_a_current_file_shares(history):
    history.ok(files.Copy("/d/live", "/copy", 1))
    purge(history, "/")
    assert chunks_known(history) == set("abh")


def test_any_purge_frees_contents_that_wait_for_readers(history):
    history.now_ms += files.KEEP_MS
    settle(history)
    assert chunks_known(history) == set("abcdefgh")
    assert history.ok(files.Purge("/d/t"))["size_bytes"] == size_of("acdefg")
    settle(history)
    assert chunks_known(history) == set("bh")


def test_long_history_takes_several_steps(cluster):
    put(cluster, "/a", "a")
    cluster.do(*[files.Copy("/a", "/f")] * 350)
    assert purge(cluster, "/f") > 3
    assert versions(cluster, "/f") == [350]


def test_reader_of_a_purged_version_gets_not_found(history):
    opened = history.ask(files.Open("/d/live", 1))
    purge(history, "/d/live")
    for query in (files.Open("/d/live", 1), files.Segment(opened.content, 0)):
        with pytest.raises(NotFound):
            history.ask(query)


def expire_once(cluster):
    cluster.do(*cluster.due())


@pytest.mark.parametrize("rounds", range(6))
def test_purge_releases_a_bucket_however_far_its_expiry_has_come(cluster, monkeypatch, rounds):
    monkeypatch.setattr(retention, "_MAX_STEP_ITEMS", 2)
    cluster.ok(files.Mkdir("/bucket"))
    cluster.ok(files.Set("/bucket", keep_ms=0))
    put_many(cluster, {"/bucket/a/f": "a", "/bucket/b": "b", "/bucket/c": "c", "/bucket/d/e/f": "d"})
    cluster.ok(files.Remove("/bucket", recursive=True))
    for _ in range(rounds):
        expire_once(cluster)
    step = cluster.ok(files.Purge("/bucket"))
    assert step["next"] is None
    assert step["size_bytes"] == size_of("abcd")
    assert step["released_bytes"] == size_of("abcd")
    assert not chunks_known(cluster)


@pytest.mark.parametrize("steps_before", range(1, 9))
@pytest.mark.parametrize("written_in", ["/bucket", "/elsewhere"])
def test_version_that_expires_during_the_purge_of_its_folder_is_released(
    cluster, monkeypatch, written_in, steps_before
):
    monkeypatch.setattr(purging, "STEP_ROWS", 1)
    cluster.ok(files.Mkdir(written_in))
    cluster.ok(files.Set(written_in, keep_ms=0))
    for text in "ab":
        put(cluster, f"{written_in}/x/y/f", text)
    if written_in != "/bucket":
        cluster.ok(files.Move(written_in, "/bucket"))
    cluster.ok(files.Remove("/bucket", recursive=True))
    after = ""
    for number in count():
        if number == steps_before:
            expire_once(cluster)
        after = cluster.ok(files.Purge("/bucket", after))["next"]
        if after is None:
            break
    assert not chunks_known(cluster)


def steps_until(cluster, path, stage):
    after = ""
    while not after.startswith(stage):
        after = cluster.ok(files.Purge(path, after))["next"]
    return after


def test_contents_that_expire_after_the_start_wait_for_their_readers(history, monkeypatch):
    monkeypatch.setattr(purging, "STEP_ROWS", 1)
    history.ok(files.Mkdir("/bucket"))
    history.ok(files.Set("/bucket", keep_ms=0))
    put(history, "/bucket/f", "x")
    after = steps_until(history, "/d", "/purged/")
    put(history, "/bucket/f", "y")
    history.ok(files.Expire(tuple(row[0] for row in history.rows()["file_leaving"] if row[2] == VERSION)))
    while after is not None:
        after = history.ok(files.Purge("/d", after))["next"]
    assert chunks_known(history) == set("bghxy")


def test_purge_does_not_wait_for_folders_that_are_newer_than_itself(history, monkeypatch):
    monkeypatch.setattr(purging, "STEP_ROWS", 1)
    after = steps_until(history, "/d", "/purged/")
    put(history, "/other/f", "x")
    history.ok(files.Remove("/other", recursive=True))
    history.ok(files.Purge("/other"))
    while after is not None:
        after = history.ok(files.Purge("/d", after))["next"]
    assert chunks_known(history) == set("bghx")


def test_repeated_purge_finishes_an_interrupted_one(history, monkeypatch):
    monkeypatch.setattr(purging, "STEP_ROWS", 1)
    steps_until(history, "/d", "/purged/")
    purge(history, "/d")
    assert chunks_known(history) == set("bgh")


@pytest.mark.parametrize("after", ["", "/expired/999999"])
def test_users_purge_spares_expired_contents_and_says_so(history, after):
    history.ok(files.Mkdir("/bucket"))
    history.ok(files.Set("/bucket", keep_ms=0))
    put(history, "/bucket/f", "x")
    assert "spared_expired" not in history.ok(files.Purge("/d", only_path=True))
    assert chunks_known(history) == set("bghx")
    history.ok(files.Remove("/bucket", recursive=True))
    expire_once(history)
    assert history.ok(files.Purge("/bucket", after, only_path=True))["spared_expired"]
    settle(history)
    assert chunks_known(history) == set("bghx")


def test_purge_says_that_an_interrupted_upload_keeps_contents_until_it_expires(cluster):
    claim(cluster, cluster.new_id(), "x")
    put(cluster, "/leaked", "xy")
    cluster.ok(files.Remove("/leaked"))
    assert cluster.ok(files.Purge("/leaked"))["spared_uploads"]
    assert chunks_known(cluster) == {"x"}
    cluster.now_ms += HOUR_MS
    settle(cluster)
    assert not chunks_known(cluster)
    assert "spared_uploads" not in cluster.ok(files.Purge("/leaked"))


@pytest.mark.parametrize(
    ("path", "is_reported"), [("/", True), ("/b", True), ("/b/big", True), ("/b/bi", False), ("/c", False)]
)
def test_purge_reports_multipart_uploads_only_under_its_path(cluster, path, is_reported):
    cluster.ok(files.Begin(cluster.new_id(), "/b/big"))
    assert ("spared_uploads" in cluster.ok(files.Purge(path))) == is_reported


def test_cursor_before_the_first_live_file_skips_no_name(cluster, monkeypatch):
    monkeypatch.setattr(purging, "STEP_ROWS", 1)
    for text in "ab":
        put(cluster, "/d/.hidden", text)
    put(cluster, "/d/gone", "c")
    cluster.ok(files.Remove("/d/gone"))
    purge(cluster, "/d")
    assert chunks_known(cluster) == {"b"}


@pytest.mark.slow
def test_every_step_keeps_the_row_budget(cluster):
    for folder in range(10):
        put_many(cluster, {f"/d/{folder % 3}/{folder}-{each}": f"{folder}-{each}" for each in range(100)})
    put(cluster, "/d/large", "".join(map(chr, range(1000, 1000 + files.MAX_CHUNKS))))
    cluster.ok(files.Remove("/d", recursive=True))
    after = ""
    while after is not None:
        before = cluster.machine._db.total_changes
        after = cluster.ok(files.Purge("/d", after))["next"]
        assert cluster.machine._db.total_changes - before <= MAX_ROWS
    assert not cluster.rows()["file_chunks"]


def test_purge_below_its_level_only_queues(feeders):
    cluster = feeders()
    enabled(cluster.machine, COMPLETE_PURGE_SINCE - 1)
    put(cluster, "/d/f", "a")
    cluster.ok(files.Remove("/d", recursive=True))
    assert cluster.ok(files.Purge("/d")) == {"path": "/d", "size_bytes": size_of("a"), "next": None}
    assert chunks_known(cluster) == {"a"}
    settle(cluster)
    assert not chunks_known(cluster)
