"""The cases in which garbage collection must keep a replica."""

import time

import pytest

from raftos.chunks.content import name_of
from raftos.errors import NotReady
from raftos.files.gc import GarbageCollector, spared_until
from raftos.files.store import Store
from tests.unit.files.other_members import NAME, Others

WITH_THIS_MEMBER = ("a", "b", Others.own_id)


class Unresponsive(Others):
    async def has(self, member, names):
        if member not in self._having:
            raise NotReady("no response")
        return set(names)


class Lagging(Others):
    """The local state does not show yet that the group has moved back to this member."""

    async def ask(self, query, *, fresh=False):
        return await (super() if fresh else Others("abc", "")).ask(query)


@pytest.mark.parametrize(
    "others",
    [Others("abc", "bc"), Lagging(WITH_THIS_MEMBER, (*WITH_THIS_MEMBER, "c"))],
    ids=["first-lacks", "moved-back"],
)
async def test_needed_chunk_stays_unless_all_replicas_are_confirmed_elsewhere(tmp_path, others):
    store = Store(tmp_path, floor_bytes=0)
    try:
        await store.keep_small([(NAME, b"survivor")])
        await GarbageCollector(store, others, others, 0.0).collect([NAME])
        assert await store.has([NAME])
    finally:
        await store.close()


@pytest.mark.parametrize("responding", ["abc", "ab", "ac", "bc"])
async def test_missing_report_keeps_a_replica_that_has_moved(tmp_path, responding):
    others = Unresponsive("abc", responding)
    store = Store(tmp_path, floor_bytes=0)
    try:
        await store.keep_small([(NAME, b"survivor")])
        await GarbageCollector(store, others, others, 0.0).collect([NAME])
        assert bool(await store.has([NAME])) == (responding != "abc")
    finally:
        await store.close()


@pytest.mark.parametrize("owner", [("restored", "m1"), ("c1", "rejoined")])
def test_inherited_chunks_are_spared_for_a_week_across_restarts(tmp_path, owner):
    file, began_s = tmp_path / "owner", time.time()
    assert spared_until(file, "c1", "m1", is_empty=True) == 0
    assert spared_until(file, "c1", "m1", is_empty=False) == 0
    until_s = spared_until(file, *owner, is_empty=False)
    assert until_s >= began_s + 7 * 24 * 3600
    assert spared_until(file, *owner, is_empty=False) == until_s


class BrieflyLeaderless(Others):
    """The first query fails. Only `NAME` is needed."""

    has_failed = False

    async def ask(self, query, **options):
        if not self.has_failed:
            self.has_failed = True
            raise NotReady("no leader")
        return await super().ask(query, **options)


async def test_released_chunk_is_collected_after_an_outage_unless_it_is_needed_again(tmp_path):
    store = Store(tmp_path, floor_bytes=0)
    others = BrieflyLeaderless(WITH_THIS_MEMBER, WITH_THIS_MEMBER)
    collector = GarbageCollector(store, others, others, 0.0)
    chunks = {NAME: b"survivor", name_of(b"garbage"): b"garbage"}
    try:
        await store.keep_small(list(chunks.items()))
        collector.release(chunks)
        with pytest.raises(NotReady):
            await collector._work()
        assert await store.has(chunks) == set(chunks)
        await collector._work()
        assert await store.has(chunks) == {NAME}
    finally:
        await store.close()


async def test_collection_stops_between_batches_when_sparing_begins(tmp_path, monkeypatch):
    class Sparing(Others):
        async def ask(self, query, **options):
            collector.spared_until_s = time.time() + 3600
            return await super().ask(query, **options)

    monkeypatch.setattr("raftos.files.gc.BATCH_CHUNKS", 1)
    store = Store(tmp_path, floor_bytes=0)
    others = Sparing(WITH_THIS_MEMBER, WITH_THIS_MEMBER)
    collector = GarbageCollector(store, others, others, 0.0)
    chunks = {name_of(each): each for each in (b"a", b"b", b"c")}
    try:
        await store.keep_small(list(chunks.items()))
        collector.release(chunks)
        await collector._work()
        assert len(await store.has(chunks)) >= 2
    finally:
        await store.close()
