"""Listing deleted files, and restoring a folder as of a time, with the SDK's code on one state machine."""

from datetime import UTC, datetime, timedelta

import pytest

from raftos.client.files.displaced import restore_version
from raftos.errors import Conflict, InvalidInput, NotFound, Unavailable
from raftos.levels import RESTORE_AT_SINCE, VERSION_IDS_SINCE
from raftos.state.domains import files
from tests.unit.enabling import enabled
from tests.unit.state.file_history import DELETIONS, cluster, purge, retain, wait, write_and_remove
from tests.unit.state.files import HOUR_MS, chunks_known, put, put_many, settle
from tests.unit.state.multipart import read
from tests.unit.state.restoring import Transport, deleted, restore, tick

__all__ = ["cluster"]  # Imported fixtures.


@DELETIONS
def test_listing_gives_wall_clock_times_that_hold(cluster, removed):
    cluster.ahead_ms = 5 * HOUR_MS
    tick(cluster)
    retain(cluster, "/d", 1)
    retain(cluster, "/d/e", 3)
    at_ms = write_and_remove(cluster, removed)
    for step_ms in (0, 2 * HOUR_MS, HOUR_MS - 10):
        wait(cluster, step_ms)
        [file] = deleted(cluster)
        assert file.path == "/d/e/f"
        assert file.deleted_ms == at_ms
        assert file.expires_ms == at_ms + 3 * HOUR_MS
    assert restore(cluster, "/d", at_ms, dry_run=True).created == ["/d/e/f"]
    assert restore(cluster, "/d", at_ms + 1).created == []
    wait(cluster, 8)
    assert not deleted(cluster)


@DELETIONS
def test_deletion_from_before_the_upgrade_is_restored(feeders, removed):
    cluster = feeders()
    enabled(cluster.machine, RESTORE_AT_SINCE - 1)
    put(cluster, "/purged", "b")
    at_ms = write_and_remove(cluster, removed)
    put(cluster, "/purged", "c")
    put(cluster, "/new", "c")
    purge(cluster, "/purged")
    enabled(cluster.machine)
    assert [each.deleted_ms for each in deleted(cluster)] == [at_ms]
    result = restore(cluster, "/", at_ms)
    assert result.created == ["/d/e/f"]
    assert result.skipped == {"/purged": "not_retained"}


@DELETIONS
@pytest.mark.parametrize("purged", ["/d/e/f", "/"])
def test_purge_during_a_restore_wins(cluster, removed, purged):
    at_ms = write_and_remove(cluster, removed)
    result = restore(cluster, "/d", at_ms, meanwhile=lambda: cluster.ok(files.Purge(purged)))
    assert result.created == []
    assert result.skipped == {"/d/e/f": "not_retained"}
    assert not deleted(cluster)
    with pytest.raises(NotFound):
        restore(cluster, "/d/e/f", at_ms)


@DELETIONS
def test_concurrent_write_wins(cluster, removed):
    at_ms = write_and_remove(cluster, removed)
    for text in "bc":
        result = restore(cluster, "/d", at_ms, meanwhile=lambda text=text: put(cluster, "/d/e/f", text))
        assert result.skipped == {"/d/e/f": "changed"}
        assert read(cluster, "/d/e/f") == text


def test_new_file_with_the_planned_version_number_stays(cluster):
    put(cluster, "/d/f", "a")
    at_ms = tick(cluster)
    cluster.ok(files.Move("/d/f", "/moved"))
    put(cluster, "/d/f", "b")

    def replace():
        cluster.ok(files.Move("/d/f", "/away"))
        put(cluster, "/d/f", "c")

    result = restore(cluster, "/d", at_ms, follow_moves=True, meanwhile=replace)
    assert result.skipped == {"/d/f": "changed"}
    assert read(cluster, "/d/f") == "c"
    assert restore(cluster, "/d", at_ms, follow_moves=True).replaced == ["/d/f"]
    assert read(cluster, "/d/f") == "a"


async def test_restore_of_a_displaced_file_keeps_a_new_file_with_the_same_number(cluster):
    class Core(Transport):
        async def query(self, query, _kind):
            return cluster.ask(query)

    def replace():
        cluster.ok(files.Move("/d/f", "/away"))
        for _ in range(number):
            put(cluster, "/e/f", "c")
        cluster.ok(files.Move("/e", "/d"))

    put(cluster, "/d/f", "a")
    put(cluster, "/other", "b")
    cluster.ok(files.Move("/other", "/d/f", replace=True))
    number = cluster.ask(files.Stat("/d/f")).version
    with pytest.raises(Conflict, match="has just changed"):
        await restore_version(Core(cluster, 1, replace), "/d/f", 1, None)
    assert read(cluster, "/d/f") == "c"


@pytest.mark.parametrize("level", [VERSION_IDS_SINCE - 1, VERSION_IDS_SINCE])
def test_planned_items_keep_the_numbers_that_released_clients_decode(feeders, level):
    cluster = feeders()
    enabled(cluster.machine, level)
    put(cluster, "/f", "a")
    at_ms = tick(cluster)
    put(cluster, "/f", "b")
    [item] = cluster.ask(files.PlanRestore("/f", at_ms)).items
    assert item.expect_version == 2
    assert restore(cluster, "/f", at_ms).replaced == ["/f"]


@DELETIONS
def test_ids_restore_nothing_from_another_path(cluster, removed):
    write_and_remove(cluster, removed)
    [file] = deleted(cluster)
    put(cluster, "/own", "b")
    items = [
        files.RestoreItem(path, "/copy", deletion, file.subject, file.version)
        for path in ("/own", "/f", "/e/f", "/d/e/g")
        for deletion in (0, file.deletion)
    ]
    assert set(cluster.ok(files.RestoreMany(tuple(items)))["outcomes"]) == {"not_retained"}


def test_expired_version_is_named_and_not_replaced_by_an_older_one(cluster):
    before_ms = tick(cluster)
    put(cluster, "/d/f", "a")
    first_ms = tick(cluster)
    put(cluster, "/d/f", "b")
    retain(cluster, "/d", 0)
    second_ms = tick(cluster)
    put(cluster, "/d/f", "c")
    tick(cluster)
    put(cluster, "/d/f", "d")
    settle(cluster)
    assert restore(cluster, "/d", second_ms).skipped == {"/d/f": "not_retained"}
    assert restore(cluster, "/d", first_ms, dry_run=True).replaced == ["/d/f"]
    purge(cluster, "/d")
    assert restore(cluster, "/d", first_ms).skipped == {"/d/f": "not_retained"}
    assert not restore(cluster, "/d", before_ms).skipped


def test_restore_can_be_undone_in_a_folder_without_retention(cluster):
    put(cluster, "/d/f", "a")
    at_ms = tick(cluster)
    put(cluster, "/d/f", "b")
    retain(cluster, "/d", 0)
    result = restore(cluster, "/d", at_ms)
    wait(cluster, 23 * HOUR_MS)
    assert read(cluster, "/d/f") == "a"
    restore(cluster, "/d", result.started_ms)
    assert read(cluster, "/d/f") == "b"


def test_restore_continues_after_an_interruption_and_a_quota(cluster):
    put_many(cluster, {f"/d/{number}": "a" for number in range(100)})
    at_ms = tick(cluster)
    cluster.ok(files.Remove("/d", recursive=True))

    def disconnect():
        if cluster.ask(files.Stat("/")).files:
            raise Unavailable("disconnected")

    with pytest.raises(Unavailable):
        restore(cluster, "/d", at_ms, meanwhile=disconnect)
    cluster.ok(files.Set("/d", quota_bytes=70 * files.CHUNK_BYTES))
    assert list(restore(cluster, "/d", at_ms).skipped.values()) == ["over_quota"] * 30
    cluster.ok(files.Set("/d", quota_bytes=files.INHERITED))
    assert len(restore(cluster, "/d", at_ms).created) == 30
    wait(cluster, 2 * files.KEEP_MS)
    assert [read(cluster, f"/d/{number}") for number in (0, 99)] == ["a", "a"]


def test_folders_return_with_their_settings(cluster):
    retain(cluster, "/d/e", 9)
    cluster.ok(files.Mkdir("/d/empty"))
    cluster.ok(files.SetAttributes("/d/e", version=0, mode=0o700))
    at_ms = write_and_remove(cluster, "/d")
    for to, keep_ms in (("/copy", None), ("/d", 9 * HOUR_MS)):
        assert restore(cluster, "/d", at_ms, to).folders == [to, f"{to}/e", f"{to}/empty"]
        assert cluster.ask(files.Stat(f"{to}/e")).keep_ms == keep_ms
        assert cluster.ask(files.Walk(f"{to}/e")).attributes.mode == 0o700


def test_copy_replaces_nothing_and_gains_replicas(cluster):
    put(cluster, "/d/taken", "b")
    put(cluster, "/copy/taken", "c")
    cluster.ok(files.Set("/copy", copies=5))
    at_ms = write_and_remove(cluster, "/d")
    assert restore(cluster, "/d", at_ms, "/copy").skipped == {"/copy/taken": "blocked"}
    settle(cluster)
    assert cluster.ask(files.Stat("/copy/e/f")).copies == 5


@pytest.mark.slow
def test_deep_paths_take_several_commands(cluster):
    paths = [f"/d/{number}" + "/x" * 62 for number in range(6)]
    for path in paths:
        put(cluster, path, "a")
    at_ms = tick(cluster)
    cluster.ok(files.Remove("/d", recursive=True))
    assert list(restore(cluster, "/d", at_ms, "/too/deep").skipped.values()) == ["too_long"] * 6
    assert restore(cluster, "/d", at_ms).created == paths
    put(cluster, "/next/ids", "b")
    assert cluster.ask(files.Stat("/")).files == 7


@DELETIONS
@pytest.mark.parametrize("neighbours", [0, pytest.param(400, marks=pytest.mark.slow)])
def test_old_version_outlasts_a_deletion_with_a_shorter_retention(feeders, removed, neighbours):
    cluster = feeders()
    enabled(cluster.machine)
    for start in range(0, neighbours, 100):
        put_many(cluster, {f"/d/e/{start + number}": "c" for number in range(100)})
    retain(cluster, "/d", 9)
    cluster.ok(files.Set("/", retained_quota_bytes=1 << 40))
    put(cluster, "/d/e/f", "a")
    at_ms = tick(cluster)
    put(cluster, "/d/e/f", "b")
    retain(cluster, "/d", 1)
    removed_ms = tick(cluster)
    cluster.ok(files.Remove(removed, recursive=True))
    for _ in range(2):
        wait(cluster, 4 * HOUR_MS)
    assert chunks_known(cluster) - {"c"} == {"a"}
    [file] = deleted(cluster)
    assert file.version == 1
    assert file.deleted_ms == removed_ms
    assert file.expires_ms == at_ms + 9 * HOUR_MS
    assert restore(cluster, "/d", removed_ms).skipped == {"/d/e/f": "not_retained"}
    restore(cluster, "/d/e/f", at_ms, "/copy")
    assert read(cluster, "/copy") == "a"
    wait(cluster, HOUR_MS)
    assert not cluster.rows()["file_trash"]


def test_folder_does_not_replace_a_newer_file(cluster):
    cluster.ok(files.Mkdir("/d/e"))
    at_ms = tick(cluster)
    cluster.ok(files.Remove("/d", recursive=True))
    during = restore(cluster, "/d", at_ms, meanwhile=lambda: put(cluster, "/d/e", "a"))
    after = restore(cluster, "/d", at_ms)
    assert list(during.skipped.values()) == list(after.skipped.values()) == ["blocked"]
    assert read(cluster, "/d/e") == "a"


def test_old_version_that_is_purged_during_a_restore_is_skipped(cluster):
    put(cluster, "/f", "a")
    at_ms = tick(cluster)
    tick(cluster)
    put(cluster, "/f", "b")
    result = restore(cluster, "/", at_ms, meanwhile=lambda: purge(cluster, "/f"))
    assert result.skipped == {"/f": "not_retained"}
    assert read(cluster, "/f") == "b"


def test_each_form_of_a_time_selects_the_same_version(cluster):
    now = datetime.now(UTC)
    for text, hours in {"a": 5, "b": 3, "c": 1}.items():
        cluster.now_ms = int(now.timestamp() * 1000) - hours * HOUR_MS
        put(cluster, "/d/f", text)
    ago = timedelta(hours=2)
    for number, at in enumerate([ago, now - ago, (now - ago).isoformat(), "2h"]):
        restore(cluster, "/d", at, f"/{number}")
        assert read(cluster, f"/{number}/f") == "b"
    for at in ("soon", now.timestamp(), int(now.timestamp())):
        with pytest.raises(InvalidInput):
            restore(cluster, "/d", at)
