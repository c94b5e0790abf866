"""Version history after a folder is deleted, and dropping single versions."""

import pytest

from raftos.levels import FOLDER_CONDITION_SINCE
from raftos.state.domains import files
from raftos.state.domains.files.losses import versions_with
from tests.unit.enabling import enabled
from tests.unit.state.file_history import cluster, versions
from tests.unit.state.files import chunks_known, claim, hash_of, put, put_many, settle
from tests.unit.state.multipart import read

__all__ = ["cluster"]  # Imported fixtures.


def drop_of(cluster, letter):
    [lost] = versions_with(cluster.machine._db, hash_of(letter).__eq__)
    return files.Drop(lost.path, lost.version, lost.file, lost.deletion)


def test_history_continues_after_recursive_removals(cluster):
    put(cluster, "/v/w/f", "a")
    cluster.ok(files.Remove("/v", recursive=True))
    put(cluster, "/v/w/f", "b", expect_version=0)
    assert put(cluster, "/v/w/f", "c", expect_version=1).code == "conflict"
    cluster.ok(files.Remove("/v/w", recursive=True))
    put_many(cluster, {"/v/w/f": "c"})
    cluster.ok(files.Move("/v/w/f", "/f"))
    assert versions(cluster, "/f") == [3, 2, 1]
    assert versions(cluster, "/f", before=3, limit=1) == [2]
    assert cluster.ask(files.Open("/f", 2)).version == 2
    cluster.ok(files.Restore("/f", 1))
    assert read(cluster, "/f") == "a"


def test_deleted_folder_stays_whole_and_its_later_versions_are_its_own(cluster):
    put(cluster, "/v/f", "a")
    cluster.ok(files.Remove("/v", recursive=True))
    put(cluster, "/v/f", "b")
    cluster.ok(files.Restore("/v", to="/old"))
    assert read(cluster, "/old/f") == "a"
    put(cluster, "/old/f", "c")
    assert versions(cluster, "/v/f") == [2, 1]
    assert read(cluster, "/v/f") == "b"


@pytest.mark.parametrize("removed", ["/v", "/v/f"])
@pytest.mark.parametrize("command", [files.Move, files.Copy])
def test_stale_write_fails_after_a_move_or_copy_to_a_deleted_path(cluster, removed, command):
    put_many(cluster, {"/v/f": "a", "/new": "b"})
    cluster.ok(files.Remove(removed, recursive=True))
    cluster.ok(command("/new", "/v/f"))
    assert put(cluster, "/v/f", "c", expect_version=1).code == "conflict"


@pytest.mark.parametrize("removed", [None, "/v", "/v/w/f"])
@pytest.mark.parametrize(("lost", "kept", "version"), [("a", "b", 2), ("b", "a", 1)])
def test_drop_deletes_only_that_version(cluster, removed, lost, kept, version):
    put_many(cluster, {"/v/w/f": "a", "/v/other": "c"})
    put(cluster, "/v/w/f", "b")
    if removed:
        cluster.ok(files.Remove(removed, recursive=True))
    cluster.ok(drop := drop_of(cluster, lost))
    assert cluster.do(drop)[0].code == "not_found"
    cluster.now_ms += files.READERS_MS
    settle(cluster)
    assert chunks_known(cluster) == {kept, "c"}
    assert cluster.ok(files.Restore("/v/w/f", version))["version"] > 2
    assert read(cluster, "/v/w/f") == kept


def test_drop_spares_another_file_at_the_path(cluster):
    put(cluster, "/f", "a")
    drop = drop_of(cluster, "a")
    cluster.ok(files.Move("/f", "/g"))
    put(cluster, "/f", "b")
    assert cluster.do(drop)[0].code == "conflict"


@pytest.mark.parametrize(
    ("level", "version", "left"),
    [(FOLDER_CONDITION_SINCE, 7, 1), (FOLDER_CONDITION_SINCE, 0, 0), (FOLDER_CONDITION_SINCE - 1, 7, 0)],
)
def test_folder_is_not_deleted_if_a_version_is_expected(feeder, level, version, left):
    enabled(feeder.machine, level)
    feeder.ok(files.Mkdir("/d/inner"))
    feeder.do(files.Remove("/d", recursive=True, expect_version=version))
    assert len(feeder.ask(files.List()).items) == left


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (files.Remove("/", recursive=True), "conflict"),
        (files.Move("/", "/d"), "conflict"),
        (files.Copy("/f", "/f", 2), "not_found"),
        (files.Restore("/f", version=2), "not_found"),
        (files.Commit(bytes(16), "/f", 1, "0" * 64), "conflict"),
    ],
    ids=["remove-root", "move-root", "copy-no-version", "restore-no-version", "wrong-size"],
)
def test_rejected_command_leaves_the_file_unchanged(cluster, command, code):
    put(cluster, "/f", "a")
    claim(cluster, bytes(16), "b")
    [result] = cluster.do(command)
    assert result.code == code
    assert read(cluster, "/f") == "a"
    assert versions(cluster, "/f") == [1]


def test_drop_spares_a_file_that_left_the_trash_since_the_check(cluster):
    put(cluster, "/d/f", "a")
    cluster.ok(files.Remove("/d", recursive=True))
    drop = drop_of(cluster, "a")
    [elsewhere] = cluster.do(files.Drop("/f", drop.version, drop.file, drop.deletion))
    cluster.ok(files.Restore("/d"))
    [outdated] = cluster.do(drop)
    assert elsewhere.code == outdated.code == "conflict"
    assert read(cluster, "/d/f") == "a"
