"""A member that has a chunk without holding its group, as after a rejoin."""

import pytest

from raftos.chunks.content import name_of
from raftos.files.gc import GarbageCollector
from raftos.files.store import Store
from raftos.state.domains import files

NAME = name_of(b"survivor")


class Others:
    """The state and the other members' disks, for a group of three copies."""

    own_id = "rejoined"

    def __init__(self, holders, having):
        self._holders, self._having = tuple(holders), having

    async def fence(self):
        return True

    async def ask(self, query, **_):
        if isinstance(query, files.Needed):
            return files.NeededChunks([files.NeededChunk(NAME, 2, True)])
        return files.AllGroups([files.GroupHolders(2, 3, self._holders, (), 1)])

    async def has(self, member, names):
        return set(names) if member in self._having else set()


@pytest.mark.parametrize(
    ("holders", "having", "stays"), [("a", "a", True), ("abc", "ab", True), ("abc", "abc", False)]
)
async def test_chunk_stays_until_it_has_all_its_replicas(tmp_path, holders, having, stays):
    store, others = Store(tmp_path, floor_bytes=0), Others(holders, having)
    await store.keep_small([(NAME, b"survivor")])
    await GarbageCollector(store, others, others, 0.0).collect([NAME])
    assert bool(await store.has([NAME])) == stays
    await store.close()
