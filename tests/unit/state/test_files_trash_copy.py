"""The copy that a move leaves in the trash, and the path to which an old version belongs."""

from random import Random

import pytest

from raftos.levels import MOVED_PAST_SINCE
from raftos.state.domains import files, inodes
from tests.unit.enabling import enabled
from tests.unit.state.files import HOUR_MS, chunks_known, put, put_many, settle
from tests.unit.state.restoring import restore, tick


@pytest.fixture
def cluster(feeders):
    feeder = feeders()
    enabled(feeder.machine)
    return feeder


def deleted(cluster, path):
    return [each.path for each in cluster.ask(files.ListDeleted(path)).items]


def test_copy_lasts_for_the_retention_of_the_source(cluster):
    put(cluster, "/lab/d/f", "a")
    cluster.ok(files.Set("/lab", keep_ms=5 * HOUR_MS))
    cluster.ok(files.Mkdir("/scratch"))
    cluster.ok(files.Set("/scratch", keep_ms=0))
    cluster.ok(files.Move("/lab/d", "/scratch/d", leave_copy="if_retention_shrinks"))
    cluster.ok(files.Remove("/scratch/d", recursive=True))
    for hours, expected in ((4, ["/lab/d/f"]), (2, []), (2, [])):
        cluster.now_ms += hours * HOUR_MS
        settle(cluster)
        assert deleted(cluster, "/") == expected
    assert chunks_known(cluster) == set()


@pytest.mark.parametrize("follow_moves", [False, True])
def test_copy_of_a_large_folder_is_restored_as_of_a_time(cluster, follow_moves):
    for folder in range(3):
        put_many(cluster, {f"/lab/{folder}/{number}": "a" for number in range(100)})
    put(cluster, "/home/f", "b")
    at_ms = tick(cluster)
    cluster.ok(files.Move("/lab/0/0", "/home/f", replace=True, leave_copy="always"))
    cluster.ok(files.Move("/lab", "/home/lab", leave_copy="always"))
    restore(cluster, "/lab", at_ms, follow_moves=follow_moves)
    assert cluster.ask(files.Stat("/lab")).files == 300


def test_version_from_before_the_upgrade_belongs_to_its_former_path(feeders):
    cluster = feeders()
    enabled(cluster.machine, MOVED_PAST_SINCE - 1)
    put(cluster, "/private/d/f", "a")
    put(cluster, "/private/d/f", "b")
    tick(cluster)
    cluster.ok(files.Move("/private/d", "/public/d"))
    tick(cluster)
    put(cluster, "/public/d/f", "c")
    enabled(cluster.machine)
    [hidden] = cluster.do(files.Copy("/public/d/f", "/public/1", 1, readable=("/public/",)))
    assert hidden.code == "not_found"
    cluster.ok(files.Copy("/public/d/f", "/public/2", 2, readable=("/public/",)))
    cluster.ok(files.Copy("/public/d/f", "/public/1", 1, readable=("/private/", "/public/")))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_random_copies_leave_nothing_behind(cluster, seed):
    """The fixture checks the totals, references and charges."""
    random = Random(seed)
    cluster.ok(files.Mkdir("/a"))
    cluster.ok(files.Set("/a", retained_quota_bytes=1 << 40))

    def draw():
        return "/" + "/".join(random.choices("ab", k=random.randint(1, 3)))

    for _ in range(150):
        put(cluster, f"{draw()}/f", random.choice("abcd"))
        suffix = random.choice(["", "/f"])
        path = draw() + suffix
        to = draw() + suffix
        commands = [
            files.Move(path, to, replace=True, leave_copy="always"),
            inodes.RenameInode(path=path, to=to, replace=True, leave_copy="always"),
            files.Restore(path, to=to, leave_copy="always"),
            files.Remove(path, recursive=True),
            files.Purge(path),
            files.Set(path, keep_ms=random.choice([0, HOUR_MS, 9 * HOUR_MS])),
        ]
        cluster.do(*random.sample(commands, 2))
        cluster.now_ms += random.choice([0, HOUR_MS])
        settle(cluster)
        deleted(cluster, "/")
    cluster.do(files.Remove("/a", recursive=True), files.Remove("/b", recursive=True))
    for _ in range(3):
        cluster.now_ms += files.KEEP_MS
        settle(cluster)
    assert not cluster.rows()["file_versions"]
    assert chunks_known(cluster) == set()
