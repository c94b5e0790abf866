"""Contents that no member has: never sent, or lost."""

import time
from contextlib import AsyncExitStack

import pytest
from structlog.testing import capture_logs

from raftos.chunks.content import name_of
from raftos.client.files.chunker import Chunker
from raftos.errors import Conflict, RaftosError, Unavailable
from raftos.files import repair as keeping
from raftos.files.fsck import Fsck
from raftos.files.pools import BUFFERS
from raftos.rpc.base import MEMBER
from raftos.state.domains import files
from tests.unit.api.file_server import LONG
from tests.unit.files.harness import lost, run
from tests.waiting import until

UPLOAD, WHOLE, SHA256 = b"u" * 16, b"w" * 16, "0" * 64
FIRST = Chunker().cut(memoryview(LONG))
SECOND = Chunker().cut(memoryview(LONG)[len(FIRST) :])
CLAIM = files.Claim(UPLOAD, 0, 2, (name_of(b"abc"),), 3)
COMMITS = {
    "commit": (CLAIM, files.Commit(UPLOAD, "/f", 3, SHA256)),
    "part": (CLAIM, files.Part(upload=UPLOAD, whole=WHOLE, number=1, size_bytes=3, sha256=SHA256)),
    "bundle": (
        files.ClaimMany(UPLOAD, 2, (name_of(b"unused"), name_of(b"abc")), (6, 3)),
        files.CommitMany(UPLOAD, (files.Bundled("/f", 1, 3, SHA256),)),
    ),
}


def lose(api, *contents):
    api.files.store.disk.remove([name_of(each) for each in contents])


@pytest.mark.parametrize("kind", COMMITS)
def test_commit_of_unsent_chunks_is_rejected(tmp_path, kind):
    claim, commit = COMMITS[kind]

    async def scenario(api, _fs):
        async def submit(*commands):
            return (await api.member.submit(MEMBER, [(None, c) for c in commands], time.monotonic() + 10))[-1]

        assert isinstance(await submit(files.Begin(WHOLE, "/f"), claim, commit), Conflict)
        assert isinstance(await submit(commit), Conflict)
        await api.files.quorum_writer.keep_small(2, [b"abc"])
        assert isinstance(await submit(commit), bytes)

    run(tmp_path, scenario)


def test_sync_resends_lost_contents_without_a_new_version(tmp_path):
    local = tmp_path / "local"
    local.mkdir()
    for name, content in {"long": LONG, "short": b"short", "intact": b"intact", "empty": b""}.items():
        (local / name).write_bytes(content)

    async def scenario(api, fs):
        await fs.sync(local, "/d")
        lose(api, SECOND, b"short")
        for path in ("/d/short", "/d/long"):
            with pytest.raises(Unavailable, match=r"^the contents.*lost.*--contents-only"):
                await fs.cat(path)
        done = await fs.sync(local, "/d")
        assert done.sent == 2
        assert done.same == 2
        assert done.sent_bytes == len(SECOND) + 5
        assert await fs.cat("/d/long") == LONG
        assert await fs.version("/d/long") == 1
        assert (await fs.fsck()).clean

    run(tmp_path, scenario)


def test_fsck_names_lost_versions_and_drop_spares_readable_ones(tmp_path):
    async def scenario(api, fs):
        history = {"/a/all": [b"x", b"y"], "/new": [b"ok", b"z"], "/old": [b"z", b"ok"], "/t/u/f": [b"z"]}
        for path, contents in history.items():
            for content in contents:
                await fs.put(path, content)
        await fs.rm("/t", recursive=True)
        lose(api, b"x", b"y", b"z")
        spared = [("/new", 2, "current"), ("/old", 1, "old"), ("/t/u/f", 1, "deleted")]
        assert await lost(fs) == [("/a/all", 1, "old"), ("/a/all", 2, "current"), *spared]
        assert len(await fs.drop_lost()) == 4
        assert await lost(fs) == [("/new", 2, "current")]
        assert [each.name async for each in fs.ls("/")] == ["new", "old"]
        await fs.restore("/new", version=1)
        assert [(each.path, each.version) for each in await fs.drop_lost()] == [("/new", 2)]
        assert (await fs.fsck()).clean
        assert await fs.cat("/new") == await fs.cat("/old") == b"ok"

    run(tmp_path, scenario)


@pytest.mark.parametrize("is_lost", [True, False], ids=["lost", "intact"])
def test_fsck_checks_a_group_that_moves_during_the_check(tmp_path, monkeypatch, is_lost):
    inspect = Fsck._inspect_member

    async def scenario(api, fs):
        await fs.put("/f", b"content")
        [number] = await api.files.groups.in_use()

        async def move_to(member_id):
            table = await api.files.groups.ask(files.Groups(), fresh=True)
            [group] = [each for each in table.items if each.group == number]
            placing = files.Placing(number, group.revision, (member_id,))
            await api.member.submit_own(files.Place((placing,)), 1e9)

        async def inspect_then_move(*arguments):
            inspected = await inspect(*arguments)
            await move_to(api.files.peers.own_id)
            return inspected

        await move_to("id-gone")
        if is_lost:
            lose(api, b"content")
        monkeypatch.setattr(Fsck, "_inspect_member", inspect_then_move)
        checked = await fs.fsck()
        assert checked.clean is not is_lost
        assert [each.path for each in checked.lost] == (["/f"] if is_lost else [])

    run(tmp_path, scenario)


def test_sync_and_drop_lost_with_a_multipart_file(tmp_path):
    async def scenario(api, fs):
        await api.member.submit_own(files.Begin(WHOLE, "/d/f"), 1e9)
        for number, content in enumerate([b"one", b"two"], 1):
            await api.member.submit_own(files.Claim(UPLOAD, 0, 2, (name_of(content),), 3), 1e9)
            await api.files.quorum_writer.keep_small(2, [content])
            await api.member.submit_own(files.Part(WHOLE, number, UPLOAD, 3, SHA256), 1e9)
        begun = await api.files.groups.ask(files.Begun(WHOLE))
        parts = (await api.files.groups.ask(files.Parts(begun.content))).items
        await api.member.submit_own(files.Join(WHOLE, tuple(each.content for each in parts)), 1e9)
        (local := tmp_path / "local").mkdir()
        (local / "f").write_text("onetwo")
        assert (await fs.sync(local, "/d")).same == 1
        assert await fs.version("/d/f") == 1
        (local / "f").write_text("onetwO")
        assert (await fs.sync(local, "/d", dry_run=True)).sent == 1
        await fs.cp("/d/f", "/copy")
        await fs.rm("/d", recursive=True)
        await fs.put("/d/f", b"one")
        lose(api, b"two")
        assert await lost(fs) == [("/copy", 1, "current"), ("/d/f", 1, "deleted")]
        assert len(await fs.drop_lost()) == 2
        assert (await fs.fsck()).clean
        assert await fs.cat("/d/f") == b"one"
        assert [each.version for each in await fs.log("/d/f")] == [2]

    run(tmp_path, scenario)


def test_chunk_under_garbage_collection_is_not_dropped(tmp_path):
    async def scenario(api, fs):
        await fs.put("/f", b"abc")
        with api.files.store.leaving([name_of(b"abc")]):
            assert await fs.drop_lost() == []
        assert await fs.cat("/f") == b"abc"

    run(tmp_path, scenario)


def test_chunk_counts_as_lacking_while_it_is_fetched_for_its_new_group(tmp_path):
    async def scenario(api, fs):
        await fs.mkdir("/five")
        await fs.set("/five", copies=5)
        await fs.put("/f", LONG[:100_000])
        repair = api.files.repair
        await until(lambda: not (repair.missing_counts or repair._due or repair._busy))
        lose(api, LONG[:100_000])
        async with AsyncExitStack() as stack:
            for _ in range(BUFFERS):  # The fetch waits for one of these.
                await stack.enter_async_context(api.files.store.from_members.buffer())
            await fs.mv("/f", "/five/f")
            await until(lambda: api.files.store.from_members._waiting)
            assert list(map(files.copies_of, repair.missing_counts)) == [5]

    run(tmp_path, scenario)


def test_repair_backs_off_and_logs_once(tmp_path, monkeypatch):
    monkeypatch.setattr(keeping, "RETRY_S", 0.01)

    async def scenario(api, fs):
        backoffs = api.files.repair._backoffs
        await fs.put("/f", LONG[:100_000])
        with capture_logs() as logs:
            lose(api, LONG[:100_000])
            await fs.fsck()
            await until(lambda: any(each.delay_s >= 0.08 for each in backoffs.values()))
        assert [each["count"] for each in logs if each["log_level"] == "warning"] == [1]
        await fs.put("/f", LONG[:100_000])
        await until(lambda: not backoffs and not api.files.repair.missing_counts)

    run(tmp_path, scenario)


@pytest.mark.parametrize("via", ["sdk", "http"])
@pytest.mark.parametrize("size_bytes", [1_000, 100_000])
def test_upload_replaces_a_damaged_sole_replica(tmp_path, via, size_bytes):
    content = LONG[:size_bytes]

    async def scenario(api, fs):
        await fs.put("/first", content)
        assert (await fs.put("/reused", content)).sent_bytes == 0
        if file := next(tmp_path.rglob(f"{name_of(content).hex()}*"), None):
            file.write_bytes(content[::-1])
        else:
            api.files.store.disk.small.keep([(name_of(content), content[::-1])]).result()
        if via == "sdk":
            await fs.put("/second", content)
        else:
            assert (await api.request("PUT", "/v1/files/content/second", content)).status == 200
        assert await fs.cat("/second") == await fs.cat("/first") == content

    run(tmp_path, scenario)


def test_drop_spares_a_file_that_moves_during_the_check(tmp_path, monkeypatch):
    async def scenario(api, fs):
        async def log_then_move(path):
            monkeypatch.undo()
            history = await fs.log(path)
            await fs.mv(path, "/moved")
            await fs.put(path, b"new")
            return history

        await fs.put("/f", b"lost")
        lose(api, b"lost")
        monkeypatch.setattr(fs, "log", log_then_move)
        assert "/f" not in [each.path for each in await fs.drop_lost()]
        assert await fs.cat("/f") == b"new"

    run(tmp_path, scenario)


@pytest.mark.slow
def test_nothing_is_dropped_while_a_member_cannot_list_its_chunks(tmp_path, monkeypatch):
    async def unreadable(_names):
        raise RaftosError("the disk does not respond")

    async def scenario(api, fs):
        await fs.put("/f", b"abc")
        with monkeypatch.context() as patch:
            patch.setattr(api.files.store, "has", unreadable)
            with pytest.raises(Unavailable, match="cannot list its chunks"):
                await fs.drop_lost()
        assert await fs.cat("/f") == b"abc"

    run(tmp_path, scenario)


@pytest.mark.slow
def test_lost_chunk_of_no_file_affects_no_version(tmp_path):
    async def scenario(api, fs):
        await fs.put("/f", b"abc")
        assert await api.files.groups.versions_with({name_of(b"other")}) == []
        assert [each.path for each in await api.files.groups.versions_with({name_of(b"abc")})] == ["/f"]

    run(tmp_path, scenario)
