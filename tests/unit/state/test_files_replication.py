"""Files gain copies when they arrive in a folder that asks for more."""

from collections import Counter

import pytest

from raftos.state.command import MAX_ROWS
from raftos.state.domains import files
from raftos.state.domains.files.replication import pending_chunks
from tests.unit.enabling import enabled
from tests.unit.state.files import claim, commit, put, put_many, settle
from tests.unit.state.multipart import add, begin

LETTERS = "".join(map(chr, range(1000, 2200)))


@pytest.fixture
def cluster(feeders):
    feeder = feeders()
    enabled(feeder.machine)
    feeder.do(files.Mkdir("/five"), files.Set("/five", copies=5))
    return feeder


def chunks_by_copies(cluster):
    return Counter(files.copies_of(row[2]) for row in cluster.rows()["file_chunks"])


def bounded(cluster, command):
    before = cluster.machine._db.total_changes
    cluster.ok(command)
    assert cluster.machine._db.total_changes - before <= MAX_ROWS


@pytest.mark.slow
@pytest.mark.parametrize("is_multipart", [False, True])
@pytest.mark.parametrize("command", [files.Move, files.Copy, lambda path, to: files.Restore(path, 1, to)])
def test_large_file_gains_copies_and_never_loses_them(cluster, command, is_multipart):
    segments = dict(enumerate([LETTERS[:400], LETTERS[400:800], LETTERS[800:]]))
    if is_multipart:
        whole = begin(cluster, "/f")
        cluster.ok(files.Join(whole, tuple(add(cluster, whole, n + 1, text) for n, text in segments.items())))
    else:
        for number, text in segments.items():
            claim(cluster, b"u" * 16, text, number)
        commit(cluster, b"u" * 16, "/f", LETTERS)
    bounded(cluster, command("/f", "/five/f"))
    assert [pending_chunks(cluster.machine._db, members) for members in (3, 4)] == [0, 1200]
    cluster.reopen()
    settle(cluster)
    cluster.ok(files.Move("/five/f", "/g"))
    assert chunks_by_copies(cluster) == {5: 1200}
    assert cluster.ask(files.Stat("/g")).copies == 5


def test_large_folder_gains_copies_despite_renames(cluster):
    for start in range(0, 1200, 100):
        put_many(cluster, {f"/d/m{letter}": letter for letter in LETTERS[start : start + 100]})
    put_many(cluster, {"/d/z/deep/f": "a", "/d/y": "b", "/d/own/f": "c"})
    cluster.ok(files.Set("/d/own", copies=3))
    bounded(cluster, files.Move("/d", "/five/d"))
    assert pending_chunks(cluster.machine._db, 5) == 1202
    bounded(cluster, files.Replicate())
    cluster.do(files.Move("/five/d/z", "/five/d/a"), files.Move("/five/d/y", "/five/d/b"))
    while due := cluster.due():
        bounded(cluster, due[0])
    assert chunks_by_copies(cluster) == {5: 1202, 3: 1}
    assert pending_chunks(cluster.machine._db, 5) == 0


def test_queued_folder_may_expire(cluster):
    put(cluster, "/d/f", "a")
    cluster.do(files.Set("/", keep_ms=0), files.Move("/d", "/five/d"), files.Remove("/five", recursive=True))
    while isinstance(command := cluster.due()[0], files.Expire):
        cluster.ok(command)
    settle(cluster)
    assert chunks_by_copies(cluster) == {3: 1}


def test_shared_chunk_keeps_its_higher_replication_factor(cluster):
    cluster.do(files.Mkdir("/four"), files.Set("/four", copies=4))
    for folder, text in {"/five": "a", "/four": "ab"}.items():
        put(cluster, "/f", text)
        cluster.ok(files.Move("/f", f"{folder}/f"))
        settle(cluster)
    assert chunks_by_copies(cluster) == {5: 1, 4: 1}
