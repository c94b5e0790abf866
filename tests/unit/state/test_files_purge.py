"""Purging deleted files and old versions."""

import pytest

from raftos.errors import NotFound
from raftos.state.domains import files
from raftos.state.domains.files import purge as purging
from tests.unit.state.file_history import cluster, purge, versions
from tests.unit.state.files import chunks_known, put, settle, size_of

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
