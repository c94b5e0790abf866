"""`files.copy_many` has the effect of one `files.copy` for each file."""

from random import Random

import pytest

from raftos.state.command import MAX_ROWS, Ok
from raftos.state.domains import files
from tests.unit.enabling import enabled
from tests.unit.state.files import put, put_many
from tests.unit.state.files_model import walk

PATHS = [
    f"{folder}/{name}" for folder in ("", "/d", "/d/e", "/small", "/five", "/new/deep") for name in "abde"
]


def filled(feeders):
    cluster = feeders()
    enabled(cluster.machine)
    cluster.do(files.Mkdir("/five"), files.Set("/five", copies=5))
    cluster.do(files.Mkdir("/small"), files.Set("/small", quota_bytes=12))
    for path, text in {"/a": "a", "/b": "bc", "/d/a": "", "/d/b": "def", "/d/e/a": "g"}.items():
        put(cluster, path, text)
    return cluster


@pytest.mark.parametrize("seed", range(4))
def test_batch_equals_single_copies(feeders, seed):
    random = Random(seed)
    batched = filled(feeders)
    single = filled(feeders)
    batched_reader = batched.keep_reader()
    single_reader = single.keep_reader()
    for _ in range(25):
        sources = [*walk(batched_reader), "/missing"]
        items = [files.CopyItem(random.choice(sources), to) for to in sorted(random.choices(PATHS, k=5))]
        [result] = batched.do(files.CopyMany(tuple(items)))
        if isinstance(result, Ok):
            for item in items[: result.value["count"]]:
                single.ok(files.Copy(item.path, item.to))
        else:
            assert single.do(files.Copy(items[0].path, items[0].to)) == [result]
        assert walk(batched_reader) == walk(single_reader)
    batched.machine.check()


def test_quota_counts_the_earlier_files_of_the_batch(feeders):
    cluster = filled(feeders)
    size_bytes = cluster.ask(files.Stat("/a")).size_bytes
    cluster.ok(files.Set("/small", quota_bytes=2 * size_bytes))
    items = tuple(files.CopyItem("/a", f"/small/{number}") for number in range(3))
    assert cluster.ok(files.CopyMany(items)) == {"count": 2}


@pytest.mark.parametrize(("folder", "count"), [("/d", 100), ("/five", 1), ("/new/{}", 1)])
def test_batch_stays_within_the_row_limit(feeders, folder, count):
    cluster = filled(feeders)
    put_many(cluster, {f"/d/{number}": chr(1000 + number) for number in range(100)})
    items = tuple(
        files.CopyItem(f"/d/{number}", f"{folder.format(number)}/{number}") for number in range(100)
    )
    before = cluster.machine._db.total_changes
    assert cluster.ok(files.CopyMany(items)) == {"count": count}
    assert cluster.machine._db.total_changes - before <= MAX_ROWS
