"""Which copies of task output are deleted for an upload in a full quota."""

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
