"""The fast paths for small files keep the guarantees of the general ones."""

import asyncio
import time

import pytest

from raftos.chunks.content import name_of
from raftos.errors import NotFound
from raftos.files import repair
from raftos.rpc.base import MEMBER
from raftos.rpc.chunks import ReadStore
from raftos.state.domains import files
from tests.unit.api.file_server import URL
from tests.unit.files.harness import run
from tests.waiting import until


async def group_of(api, content):
    [chunk] = (await api.files.groups.ask(files.Needed(name_of(content)))).items
    return chunk.group


def test_upload_follows_the_current_policy_of_its_folder(tmp_path):
    async def scenario(api, fs):
        await fs.put("/d/f", b"x")
        for copies in (1, 2):
            await api.files.groups.ask_cached(files.Policy("/d"))
            await api.member.submit_own(files.Set("/d", copies=copies), time.monotonic() + 10)
            for path, expected in {"/d/f": copies, "/d/new/f": copies, "/f": 3}.items():
                content = f"{path} {copies}".encode()
                await api.request("PUT", URL + path, content)
                assert files.copies_of(await group_of(api, content)) == expected
        for path in ("/d", "/d/f/below", "/d/f/far/below"):
            assert (await api.request("PUT", URL + path, b"x")).json["error"]["code"] == "conflict"

    run(tmp_path, scenario)


def test_cached_answer_depends_on_query_and_state(tmp_path):
    async def scenario(api, fs):
        ask = api.files.groups.ask_cached
        await fs.put("/d/f", b"x")
        assert [(await ask(files.Stat(path))).kind for path in ("/d/f", "/d")] == ["file", "folder"]
        await fs.rm("/d", recursive=True)
        with pytest.raises(NotFound):
            await ask(files.Stat("/d"))

    run(tmp_path, scenario)


def test_read_of_many_chunks_yields_to_the_event_loop(tmp_path):
    async def scenario(api, _fs):
        contents = {name_of(each): each for each in (b"%d" % number for number in range(100))}
        await api.files.store.keep_small(list(contents.items()))
        reading = asyncio.create_task(api.files._read(ReadStore(list(contents)), MEMBER, 0))
        await asyncio.sleep(0)
        assert not reading.done()
        assert (await reading).contents == list(contents.values())

    run(tmp_path, scenario)


def test_resting_group_with_new_chunks_delays_member_removal(tmp_path, monkeypatch):
    async def scenario(api, fs):
        worker = api.files.repair
        await fs.put("/f", b"x")
        group = await group_of(api, b"x")
        await until(lambda: worker.sizes.get(group) and not worker._busy)
        monkeypatch.setattr(repair, "REST_S", 600)
        worker.check_all([group])
        await until(lambda: not worker.missing_counts)
        worker.check_new([group])
        worker.assign(worker.assigned)  # The placement has changed.
        assert api.member.report_store().lacking == {group: 1}
        worker._release(group)
        await until(lambda: not worker.missing_counts)

    run(tmp_path, scenario)
