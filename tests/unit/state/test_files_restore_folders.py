"""A restore brings back the folders around its files, however they were deleted."""

import pytest

from raftos.levels import RESTORE_AT_SINCE
from raftos.state.domains import files
from tests.unit.enabling import enabled
from tests.unit.state.file_history import DELETIONS, cluster, purge, retain, wait, write_and_remove
from tests.unit.state.files import HOUR_MS, put, settle
from tests.unit.state.restoring import deleted, restore, tick

__all__ = ["cluster"]  # Imported fixtures.

MODES = {"/d": 0o750, "/d/e": 0o700}


def remove_private_file(cluster, removed):
    put(cluster, "/d/e/f", "a")
    for path, mode in MODES.items():
        cluster.ok(files.SetAttributes(path, version=0, mode=mode))
    return write_and_remove(cluster, removed)


def modes(cluster):
    return {path: (cluster.ask(files.Walk(path)).attributes or files.Attributes()).mode for path in MODES}


@DELETIONS
@pytest.mark.parametrize("restored", ["/", "/d/e", "/d/e/f"])
def test_private_folders_return_private(cluster, removed, restored):
    restore(cluster, restored, remove_private_file(cluster, removed))
    assert modes(cluster) == MODES


@pytest.mark.parametrize(("removed", "restored"), [("/d/e/f", "/d/e/f"), ("/d", "/d/e/f"), ("/d", "/d/e")])
def test_restore_without_a_time_keeps_ancestors_private(cluster, removed, restored):
    remove_private_file(cluster, removed)
    cluster.ok(files.Restore(restored))
    assert modes(cluster) == MODES


def test_folders_deleted_one_by_one_return(cluster):
    retain(cluster, "/d/e", 9)
    cluster.ok(files.Mkdir("/d/empty"))
    at_ms = write_and_remove(cluster, "/d/e/f")
    for path in ("/d/e", "/d/empty", "/d"):
        cluster.ok(files.Remove(path))
    assert [each.path for each in deleted(cluster)] == ["/d/e/f"]
    assert restore(cluster, "/d", at_ms, limit=1).folders == ["/d", "/d/e", "/d/empty"]
    assert cluster.ask(files.Stat("/d/e")).keep_ms == 9 * HOUR_MS


def test_empty_folders_do_not_hide_an_earlier_deletion(cluster):
    write_and_remove(cluster, "/d")
    for _ in range(11):
        cluster.ok(files.Mkdir("/d"))
        cluster.ok(files.Remove("/d"))
    assert cluster.ok(files.Restore("/d"))["files"] == 1


@pytest.mark.parametrize("is_purged", [False, True])
def test_empty_folders_leave_the_trash(cluster, is_purged):
    remove_private_file(cluster, "/d/e/f")
    if is_purged:
        purge(cluster, "/d")
        settle(cluster)
    else:
        wait(cluster, files.KEEP_MS)
    assert not cluster.rows()["file_trash"]
    assert len(cluster.rows()["file_folders"]) == 1


def test_earlier_level_retains_no_empty_folder(feeders):
    cluster = feeders()
    enabled(cluster.machine, RESTORE_AT_SINCE - 1)
    remove_private_file(cluster, "/d/e")
    assert len(cluster.rows()["file_trash"]) == 1
    cluster.ok(files.Restore("/d/e/f"))
    assert set(modes(cluster).values()) == {None}


@pytest.mark.parametrize("limit", [1, 1000])
def test_shorter_retention_of_a_subfolder_is_reported(cluster, limit, monkeypatch):
    monkeypatch.setattr("time.time", lambda: tick(cluster) / 1000)
    retain(cluster, "/d/e", 1)
    at_ms = write_and_remove(cluster, "/d/e/f")
    assert not restore(cluster, "/d", at_ms, limit=limit, dry_run=True).is_beyond_retention
    wait(cluster, 2 * HOUR_MS)
    assert restore(cluster, "/d", at_ms, limit=limit).is_beyond_retention
