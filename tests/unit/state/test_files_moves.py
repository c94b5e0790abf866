"""The history of moves, and restores that follow it."""

from hashlib import sha256

import pytest

from raftos.errors import NotFound
from raftos.levels import MOVE_HISTORY_SINCE
from raftos.state.domains import files, inodes, members
from raftos.state.domains.cluster import Enable
from raftos.state.domains.files import moves
from tests.unit.enabling import enabled
from tests.unit.state.files import put, settle
from tests.unit.state.restoring import restore, tick


@pytest.fixture
def cluster(feeders):
    feeder = feeders()
    enabled(feeder.machine)
    return feeder


def rename(cluster, path, to):
    cluster.ok(inodes.RenameInode(path=path, to=to, replace=True))


def tree(cluster):
    letters = {sha256(letter.encode()).hexdigest(): letter for letter in "abc"}
    return {
        f"/{each.name}": letters[each.sha256] for each in cluster.ask(files.Walk("/")).items if each.version
    }


def test_swapped_folder_returns(cluster):
    put(cluster, "/site/f", "a")
    put(cluster, "/new/f", "b")
    put(cluster, "/new/g", "c")
    at_ms = tick(cluster)
    rename(cluster, "/site", "/prev")
    rename(cluster, "/new", "/site")
    cluster.ok(files.Remove("/prev", recursive=True))
    default = restore(cluster, "/site", at_ms)
    assert default.replaced == []
    assert [each.to for each in default.moves] == ["/prev", "/site"]
    followed = restore(cluster, "/site", at_ms, follow_moves=True)
    assert tree(cluster) == {"/site/f": "a", "/site/g": "c"}
    restore(cluster, "/site", followed.started_ms)
    assert tree(cluster) == {"/site/f": "b", "/site/g": "c"}


def test_both_files_of_a_mistaken_rename_return(cluster):
    put(cluster, "/a", "a")
    put(cluster, "/b", "b")
    at_ms = tick(cluster)
    rename(cluster, "/a", "/b")
    with pytest.raises(NotFound, match="--follow-moves"):
        restore(cluster, "/a", at_ms)
    restore(cluster, "/", at_ms, follow_moves=True)
    assert tree(cluster) == {"/a": "a", "/b": "b"}


def test_purged_contents_of_a_renamed_file_are_named(cluster):
    put(cluster, "/a", "a")
    put(cluster, "/b", "b")
    at_ms = tick(cluster)
    rename(cluster, "/a", "/b")
    put(cluster, "/b", "c")
    cluster.ok(files.Purge("/b"))
    assert restore(cluster, "/a", at_ms, follow_moves=True).skipped == {"/a": "not_retained"}


def test_save_by_rename_is_undone(cluster):
    put(cluster, "/f", "a")
    at_ms = tick(cluster)
    put(cluster, "/f___jb_tmp___", "b")
    rename(cluster, "/f", "/f___jb_old___")
    rename(cluster, "/f___jb_tmp___", "/f")
    cluster.ok(files.Remove("/f___jb_old___"))
    restore(cluster, "/", at_ms, follow_moves=True)
    assert tree(cluster) == {"/f": "a"}


def test_deleted_file_is_not_carried_by_a_move(cluster):
    put(cluster, "/d/f", "a")
    put(cluster, "/e/g", "b")
    at_ms = tick(cluster)
    cluster.ok(files.Remove("/d/f"))
    cluster.ok(files.Move("/e", "/d"))
    put(cluster, "/d/f", "c")
    restore(cluster, "/", at_ms, follow_moves=True)
    assert tree(cluster) == {"/d/f": "a", "/d/g": "b", "/e/g": "b"}


def test_moves_before_the_upgrade_are_unknown(feeders):
    cluster = feeders()
    enabled(cluster.machine, MOVE_HISTORY_SINCE - 1)
    put(cluster, "/a", "a")
    at_ms = tick(cluster)
    cluster.ok(files.Move("/a", "/b"))
    cluster.ok(members.Register("m", "n1", "", "", "", MOVE_HISTORY_SINCE))
    cluster.ok(Enable(MOVE_HISTORY_SINCE, ("m",)))
    assert not restore(cluster, "/", at_ms, follow_moves=True).are_moves_known
    assert restore(cluster, "/", tick(cluster)).are_moves_known


def test_history_lasts_for_the_longest_retention(cluster):
    put(cluster, "/d/e/f", "a")
    cluster.ok(files.Set("/d/e", keep_ms=2 * files.KEEP_MS))
    at_ms = tick(cluster)
    cluster.ok(files.Move("/d", "/moved"))
    for is_known in (True, False):
        cluster.now_ms += files.KEEP_MS
        settle(cluster)
        assert restore(cluster, "/", at_ms).are_moves_known == is_known
    assert not cluster.rows()["file_moves"]


def test_history_is_bounded(cluster, monkeypatch):
    monkeypatch.setattr(moves, "MAX_MOVES", 4)
    monkeypatch.setattr(moves, "TRIM_ROWS", 2)
    put(cluster, "/0", "a")
    times_ms = []
    for number in range(10):
        times_ms.append(tick(cluster))
        cluster.ok(files.Move(f"/{number}", f"/{number + 1}"))
    assert len(cluster.rows()["file_moves"]) == 4
    assert not restore(cluster, "/", times_ms[5]).are_moves_known
    assert restore(cluster, "/", times_ms[6]).are_moves_known
    assert restore(cluster, "/6", times_ms[6], follow_moves=True).created == ["/6"]
