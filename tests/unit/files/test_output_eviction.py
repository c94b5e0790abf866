"""Which spare checkpoints and copies of task output are deleted for an upload in a full quota."""

from contextlib import closing

import pytest

from raftos.files.eviction import to_evict
from raftos.state.domains import files
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder
from tests.unit.state.files import put, size_of


@pytest.mark.parametrize(("upload", "evicted"), [("x", [8, 9]), ("xyz", [8, 9, 10])])
def test_eviction_takes_the_oldest_copies_until_there_is_room(tmp_path, upload, evicted):
    """After the upload, the remaining copies take at most half of the free quota."""
    with closing(Feeder(tmp_path)) as feeder:
        enabled(feeder.machine)
        for task in (8, 9, 10):
            put(feeder, f"/.jobs/ann/logs/{task}/output", "a")
        feeder.ok(files.Set("/.jobs/ann", quota_bytes=size_of("aaa")))
        chosen = to_evict("/.jobs/ann/runs/result", size_of(upload), feeder.machine._db)
        assert chosen == [f"/.jobs/ann/logs/{task}" for task in evicted]


SPARES = ["7/7.1/9/checkpoint/files.tar", "7/7.2/1/checkpoint/spare.tar", "8/8/2/checkpoint/rejected.tar"]
KEPT = [
    "7/7.1/10/checkpoint/files.tar",
    "7/7.2/1/checkpoint/files.tar",
    "7/7.3/1/checkpoint/spare.tar",
    "7/7.3/1/checkpoint/rejected.tar",
    "7/7.2/1/output/spare.tar",
    "8/8/1/checkpoint/files.tar",
]


@pytest.mark.parametrize(
    ("full_folder", "upload", "evicted"),
    [("", "xyz", SPARES), ("", "wxyz", []), ("/7", "xy", SPARES[:2]), ("/7", "xyz", [])],
)
def test_spares_give_way_but_no_newest_checkpoint(tmp_path, full_folder, upload, evicted):
    runs = "/.jobs/ann/runs"
    with closing(Feeder(tmp_path)) as feeder:
        enabled(feeder.machine)
        for name in SPARES + KEPT:
            put(feeder, f"{runs}/{name}", "a")
        count = sum(f"/{name}".startswith(full_folder) for name in SPARES + KEPT)
        feeder.ok(files.Set(runs + full_folder, quota_bytes=count * size_of("a")))
        chosen = to_evict(f"{runs}/7/7.4/1/output/a", size_of(upload), feeder.machine._db)
        assert sorted(chosen or []) == [f"{runs}/{name}" for name in evicted]


@pytest.mark.parametrize(("upload", "attempts"), [("x", []), ("xyz", ["7/7/9", "8/8/1"]), ("wxyz", None)])
def test_outputs_of_stopped_attempts_give_way_after_spares_but_no_result(tmp_path, upload, attempts):
    runs = "/.jobs/ann/runs"
    spare = f"{runs}/7/7/9/checkpoint/spare.tar"
    with closing(Feeder(tmp_path)) as feeder:
        enabled(feeder.machine)
        put(feeder, spare, "a")
        put(feeder, f"{runs}/7/7/9/checkpoint/files.tar", "a")
        for attempt in ("7/7/9", "7/7/10", "8/8/1", "9/9/1"):
            put(feeder, f"{runs}/{attempt}/output/part", "a")
        for attempt in ("8/8/1", "9/9/1"):
            feeder.ok(files.Mkdir(f"{runs}/{attempt}/interrupted"))
        feeder.ok(files.Set(runs, quota_bytes=6 * size_of("a")))
        chosen = to_evict(f"{runs}/9/9/1/output/more", size_of(upload), feeder.machine._db)
    outputs = [f"{runs}/{each}/{name}" for each in attempts or () for name in ("result.json", "output")]
    assert chosen == (None if attempts is None else [spare, *outputs])
