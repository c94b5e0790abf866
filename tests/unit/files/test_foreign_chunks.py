"""A member that has a chunk without holding its group, as after a rejoin."""

import pytest

from raftos.files.gc import GarbageCollector
from raftos.files.store import Store
from tests.unit.files.other_members import NAME, Others


@pytest.mark.parametrize(
    ("holders", "having", "stays"), [("a", "a", True), ("abc", "ab", True), ("abc", "abc", False)]
)
async def test_chunk_stays_until_it_has_all_its_replicas(tmp_path, holders, having, stays):
    store, others = Store(tmp_path, floor_bytes=0), Others(holders, having)
    await store.keep_small([(NAME, b"survivor")])
    await GarbageCollector(store, others, others, 0.0).collect([NAME])
    assert bool(await store.has([NAME])) == stays
    await store.close()
