"""A deletion that needs several steps removes the same data as one that needs a single step."""

import pytest

from raftos.levels import VERSION_RETENTION_SINCE
from raftos.state.domains import files
from raftos.state.domains.files import retention
from tests.unit.enabling import enabled
from tests.unit.state.file_history import cluster, purge, retain, team
from tests.unit.state.files import HOUR_MS, chunks_known, put, settle

__all__ = ["cluster"]  # Imported fixtures.


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(retention, "_MAX_STEP_ITEMS", 2)


def put_with_history(cluster, path, versions):
    """The old versions are retained for 20 hours, whatever the retention at `path` is."""
    for text in versions:
        put(cluster, "/long/file", text)
    cluster.ok(files.Move("/long/file", path))


def expire(cluster):
    """Delete what is due, and then the contents that waited for readers."""
    settle(cluster)
    cluster.now_ms += 2 * HOUR_MS
    settle(cluster)
    cluster.machine.check()


def test_purge_of_a_deleted_folder_erases_every_version(cluster):
    for text in "abcde":
        put(cluster, "/folder/file", text)
    put(cluster, "/other", "c")
    cluster.ok(files.Remove("/folder", recursive=True))
    purge(cluster, "/folder")
    assert chunks_known(cluster) == {"c"}


def test_folder_expires_around_retained_versions_and_subfolders(cluster):
    team(cluster)
    retain(cluster, "/long", 20)
    put_with_history(cluster, "/team/first", "bc")
    put_with_history(cluster, "/team/in/keep/second", "de")
    put_with_history(cluster, "/team/third", "fg")
    put(cluster, "/team/plain", "h")
    cluster.ok(files.Remove("/team", recursive=True))
    expire(cluster)
    assert chunks_known(cluster) == set("bdefk")
    assert cluster.ok(files.Restore("/team/in/keep"))["files"] == 2


def test_versions_expire_with_their_file_at_an_older_level(feeders):
    cluster = feeders()
    enabled(cluster.machine, VERSION_RETENTION_SINCE - 1)
    team(cluster)
    retain(cluster, "/long", 20)
    put_with_history(cluster, "/team/file", "bcdef")
    cluster.ok(files.Remove("/team/file"))
    expire(cluster)
    assert chunks_known(cluster) == {"a", "k"}
