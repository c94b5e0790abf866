"""A purge frees the disk, and a deep check reads it."""

import time

import pytest

from raftos.chunks.content import name_of
from raftos.errors import InvalidInput
from raftos.files import verify
from raftos.rpc.chunks import VERIFY, VerifyFiles
from tests.unit.chunks.disks import flip, random_bytes
from tests.unit.files.harness import run
from tests.waiting import until


def test_member_that_spares_chunks_deletes_only_purged_ones(tmp_path):
    async def scenario(api, fs):
        api.files.gc.spared_until_s = time.time() + 3600
        unknown, contents = b"of a newer state", [b"small", random_bytes(300_000)]
        await api.files.store.keep_small([(name_of(unknown), unknown)])
        api.files.gc.release([name_of(unknown)])
        for content in contents:
            await fs.put("/d/f", content)
        await fs.rm("/d", recursive=True)
        assert await fs.retained_bytes("/d") == 300_005
        await fs.purge("/d")
        while due := await api.member.reads.due(api.member.consensus.cluster_time_ms()):
            await api.member.submit_own(due[0], 1e9)
        names = [name_of(each) for each in (unknown, *contents)]
        await until(lambda: api.files.store.disk.has(names) == {names[0]})

    run(tmp_path, scenario)


def test_purge_that_a_crash_interrupted_is_resumed_at_startup(tmp_path):
    async def scenario(api, fs):
        gc, content = api.files.gc, random_bytes(300_000)
        gc.spared_until_s = time.time() + 3600
        await fs.put("/f", content)
        await gc.stop()
        await fs.rm("/f")
        await fs.purge("/f")
        while due := await api.member.reads.due(api.member.consensus.cluster_time_ms()):
            await api.member.submit_own(due[0], 1e9)
        gc._purged.clear()
        assert api.files.store.disk.has([name_of(content)])
        gc.start()
        await until(lambda: not api.files.store.disk.has([name_of(content)]))

    run(tmp_path, scenario)


def test_deep_check_names_the_damaged_file(tmp_path, monkeypatch):
    monkeypatch.setattr(verify, "STEP_S", 0)
    monkeypatch.setattr(verify, "PAGE", 2)

    async def scenario(_api, fs):
        await fs.put_many([(f"/{number}", b"%d" % number) for number in range(7)])
        await fs.put("/large", random_bytes(300_000))
        found = await fs.fsck(deep=True)
        assert found.clean is True
        assert found.verified == 8
        flip(next(tmp_path.rglob(name_of(random_bytes(300_000)).hex())), 5)
        assert (await fs.fsck()).clean
        found = await fs.fsck(deep=True)
        assert found.clean is False
        assert found.damaged == 1
        assert [each.path for each in (*found.damaged_replicas, *found.lost)] == ["/large", "/large"]
        with pytest.raises(InvalidInput):
            await fs._core.ask(VERIFY, VerifyFiles("x"))

    run(tmp_path, scenario)


@pytest.mark.slow
def test_client_continues_a_purge_until_its_last_step(tmp_path, monkeypatch):
    monkeypatch.setattr("raftos.state.domains.files.purge.STEP_ROWS", 1)

    async def scenario(_api, fs):
        for path in ("/d/a", "/d/b", "/d2/a"):
            await fs.put(path, b"old")
            await fs.put(path, b"current")
        assert (await fs.purge("/d")).size_bytes == 6
        assert [await fs.retained_bytes(path) for path in ("/d", "/d2")] == [0, 3]
        assert await fs.cat("/d/a") == await fs.cat("/d/b") == b"current"

    run(tmp_path, scenario)


@pytest.mark.slow
def test_file_named_like_the_purge_event_is_not_taken_for_one(tmp_path):
    async def scenario(api, fs):
        await fs.put("/files.purged", b"kept")
        assert [each async for each in api.files.groups.past_events("files.purged")] == []

    run(tmp_path, scenario)
