"""A member finds damaged chunks, and deletes a damaged file only when no stored file needs it."""

import sqlite3

from raftos.chunks.content import name_of
from raftos.files import salvage
from raftos.state.domains import files
from tests.unit.api.file_server import URL
from tests.unit.chunks.disks import random_bytes
from tests.unit.files.harness import lost, run
from tests.waiting import until


def test_damaged_file_stays_until_its_lost_chunk_is_stored_again(tmp_path, monkeypatch):
    monkeypatch.setattr(salvage, "CHECK_REST", 0)
    content = random_bytes(100, 1)

    async def scenario(api, fs):
        small = api.files.store.disk.small
        await fs.put("/lost", content)
        await fs.put("/intact", b"intact")
        small._files[0].shrink()  # Moves the rows out of the write-ahead log.
        [file] = tmp_path.rglob("chunks.sqlite3")
        file.write_bytes(file.read_bytes().replace(content, content[::-1]))
        await api.files.store.scrub(name_of(content))
        [folder] = small.damaged_files
        await api.files._salvage.run()
        assert await lost(fs) == [("/lost", 1, "current")]
        assert folder.exists()
        await fs.put("/again", content)
        await api.files._salvage.run()
        assert not folder.exists()
        assert [await fs.cat(path) for path in ("/lost", "/intact")] == [content, b"intact"]

    run(tmp_path, scenario)


def test_integrity_check_is_repeated_after_a_disk_error(tmp_path, monkeypatch):
    monkeypatch.setattr(salvage, "CHECK_REST", 0)
    monkeypatch.setattr("raftos.files.manager.POLL_S", 0.01)
    checks = []

    def fail_once(is_stopping):
        checks.append(is_stopping)
        if len(checks) == 1:
            raise sqlite3.OperationalError("disk I/O error")

    async def scenario(api, _fs):
        monkeypatch.setattr(api.files.store.disk.small, "check", fail_once)
        api.files.repair.misses_small_chunks = True
        await until(lambda: len(checks) == 2)
        assert not api.files.repair.misses_small_chunks

    run(tmp_path, scenario)


def test_scrub_finds_damage_that_no_client_has_read(tmp_path):
    content = random_bytes(70_000, 1)
    name = name_of(content)

    async def scenario(api, fs):
        await api.request("PUT", f"{URL}/f", content)  # The SDK would cut it into small chunks.
        next(tmp_path.rglob(name.hex())).write_bytes(content[::-1])
        assert await lost(fs) == []
        api.files.repair._scrubbed = name[0] - 1
        await api.files.repair._scrub()
        assert await lost(fs) == [("/f", 1, "current")]

    run(tmp_path, scenario)


def test_checks_reach_the_last_page_of_a_placement_group(tmp_path, monkeypatch):
    monkeypatch.setattr("raftos.files.repair.PAGE", 2)
    chunks = sorted((name_of(each), each) for each in (b"a", b"b", b"c", b"d", b"e"))
    names = [name for name, _ in chunks]

    async def scenario(api, _fs):
        upload = bytes(16)
        await api.member.submit_own(files.ClaimMany(upload, 2, tuple(names), (1,) * 5), 1e9)
        await api.files.store.keep_small(chunks)
        bundled = tuple(files.Bundled(f"/{at}", at, 1, "0" * 64) for at in range(5))
        await api.member.submit_own(files.CommitMany(upload, bundled), 1e9)
        monkeypatch.setattr(files, "MAX_CHUNKS", 2)
        assert [page async for page in api.files.groups.chunks(2)] == [names[:2], names[2:4], names[4:]]
        api.files.store.disk.remove(names[4:])
        await until(lambda: 2 in api.files.repair.assigned)
        api.files.repair.check_all([2])
        await until(lambda: api.files.repair.failed == [2])

    run(tmp_path, scenario)
