"""Copies of a tree whose source or destination changes, or is in the way."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from raftos.client.files import stored_copy
from raftos.client.files.dir_sync import transfers
from raftos.client.files.salvage import has_contents
from raftos.errors import Conflict, NotFound, RaftosError
from raftos.state.domains.files import CopiedMany, CopyItem
from tests.unit.api.restricted import client_of, restricted_token, run


def before_transfer(monkeypatch, change):
    """Await `change()` between the listing of a download and its transfer."""
    download_many = transfers.download_many

    async def delayed(*arguments, **options):
        await change()
        return await download_many(*arguments, **options)

    monkeypatch.setattr(transfers, "download_many", delayed)


def test_sync_keeps_a_local_file_created_after_the_listing(tmp_path, monkeypatch):
    extra = tmp_path / "local/extra"
    extra.mkdir(parents=True)
    (extra / "old").touch()

    async def create():
        (extra / "new").touch()

    async def scenario(_api, client):
        await client.files.put("/d/f", b"f")
        before_transfer(monkeypatch, create)
        with pytest.raises(RaftosError, match="not empty"):
            await client.files.sync(extra.parent, "/d", down=True, delete=True)

    run(tmp_path, scenario)
    assert list(extra.iterdir()) == [extra / "new"]


def test_sync_keeps_the_local_copy_of_a_file_that_vanishes(tmp_path, monkeypatch):
    file = tmp_path / "local/f"
    file.parent.mkdir()
    file.write_text("local")

    async def scenario(_api, client):
        await client.files.put("/d/f", b"stored")
        before_transfer(monkeypatch, lambda: client.files.rm("/d/f"))
        done = await client.files.sync(file.parent, "/d", down=True, delete=True)
        assert done.sent == 0
        assert done.vanished == ("/d/f",)

    run(tmp_path, scenario)
    assert file.read_text() == "local"


def test_sync_updates_links_and_read_only_directories(tmp_path):
    source, copy = tmp_path / "source", tmp_path / "copy"
    for folder, target in ((source, "new"), (copy, "old")):
        folder.mkdir()
        (folder / target).write_text(target)
        (folder / "changed").symlink_to(target)
        (folder / "same").symlink_to("new")
        folder.chmod(0o555)
    os.utime(source / "same", (1000, 1000), follow_symlinks=False)

    async def scenario(_api, client):
        await client.files.sync(source, "/d", links=True)
        await client.files.sync(copy, "/d", down=True, delete=True, links=True)

    run(tmp_path, scenario)
    assert {each.name: each.read_text() for each in copy.iterdir()} == dict.fromkeys(
        ["new", "changed", "same"], "new"
    )
    assert (copy / "same").lstat().st_mtime == 1000 != (copy / "new").stat().st_mtime
    assert copy.stat().st_mode & 0o777 == 0o555


@pytest.mark.parametrize("down", [False, True])
def test_link_does_not_replace_a_folder_without_delete(tmp_path, down):
    with_link, with_folder = tmp_path / "link", tmp_path / "folder"
    with_link.mkdir()
    (with_link / "x").symlink_to("elsewhere")
    (with_folder / "x").mkdir(parents=True)
    (with_folder / "x/f").write_text("kept")
    stored, local = (with_link, with_folder) if down else (with_folder, with_link)

    async def scenario(_api, client):
        await client.files.sync(stored, "/d", links=True)
        with pytest.raises(RaftosError, match="/x"):
            await client.files.sync(local, "/d", down=down, links=True)
        assert ((local / "x/f").read_bytes() if down else await client.files.cat("/d/x/f")) == b"kept"

    run(tmp_path, scenario)


def test_contents_are_compared_without_access_to_chunks(tmp_path):
    file = tmp_path / "f"

    async def scenario(api, admin):
        await admin.files.put("/d/f", b"same")
        token = await restricted_token(admin, read=["files:/d"])
        async with client_of(api, token.token) as client:
            for content in (b"same", b"sane"):
                file.write_bytes(content)
                assert await has_contents(client.files._core, "/d/f", file) == (content == b"same")

    run(tmp_path, scenario)


def test_cp_tree_copies_files_and_empty_folders(tmp_path):
    async def scenario(_api, client):
        fs = client.files
        for path in ("/d/a", "/d/d/b", "/d2/a", "/d2/own"):
            await fs.put(path, path.encode())
        await fs.mkdir("/d/empty")
        assert await fs.cp_tree("/d", "/d2") == 2
        assert [await fs.cat(f"/d2/{name}") for name in ("a", "d/b", "own")] == [
            b"/d/a",
            b"/d/d/b",
            b"/d2/own",
        ]
        assert (await fs.status("/d2/empty")).kind == "folder"

    run(tmp_path, scenario)


def test_cp_tree_sends_its_files_in_batches(tmp_path):
    async def scenario(api, client):
        await client.files.put_many([(f"/d/{number % 3}/{number}", b"%d" % number) for number in range(150)])
        assert await client.files.cp_tree("/d", "/copy") == 150
        assert b"".join(api.cluster.entries).count(b"files.copy") == 2
        assert (await client.files.status("/copy")).files == 150
        assert await client.files.cat("/copy/2/149") == b"149"

    run(tmp_path, scenario)


@pytest.mark.parametrize(("file_s", "largest"), [(0.02, 100), (0, 1_000)])
def test_slow_members_get_fewer_copies_at_a_time(monkeypatch, file_s, largest):
    """At 20 ms for each file, 1,000 in one request would exceed the timeout."""
    core = SimpleNamespace(sent=0, copied=0, largest=0)

    async def command(request, _decode):
        core.sent += len(request.items)
        core.largest = max(core.largest, core.sent - core.copied)
        await asyncio.sleep(0)
        core.copied += len(request.items)
        return CopiedMany(len(request.items))

    core.command = command
    monkeypatch.setattr(stored_copy, "time", SimpleNamespace(monotonic=lambda: core.copied * file_s))
    asyncio.run(stored_copy.copy_files(core, [CopyItem(f"/d/{each}", f"/e/{each}") for each in range(3_000)]))
    assert core.copied == 3_000
    assert core.largest == largest


def test_cp_tree_raises_for_a_file_in_the_middle_of_a_batch(tmp_path):
    async def scenario(_api, client):
        await client.files.put_many([(path, b"x") for path in ("/d/a", "/d/b", "/d/c", "/copy/b/in-the-way")])
        with pytest.raises(Conflict, match="/copy/b"):
            await client.files.cp_tree("/d", "/copy")

    run(tmp_path, scenario)


@pytest.mark.parametrize(("path", "error"), [("/missing", NotFound), ("/f", Conflict), ("/", Conflict)])
def test_rejected_cp_tree_creates_nothing(tmp_path, path, error):
    async def scenario(_api, client):
        await client.files.put("/f", b"f")
        with pytest.raises(error):
            await client.files.cp_tree(path, "/copy")
        assert [each.name async for each in client.files.ls("/")] == ["f"]

    run(tmp_path, scenario)


def test_download_replaces_neither_a_directory_nor_a_pipe(tmp_path):
    (tmp_path / "local/f").mkdir(parents=True)
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)

    async def scenario(_api, client):
        await client.files.put("/d/f", b"stored")
        with pytest.raises(RaftosError, match="directory"):
            await client.files.sync(tmp_path / "local", "/d", down=True)
        await client.files.get("/d/f", pipe)

    with os.fdopen(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        run(tmp_path, scenario)
        assert reader.read() == b"stored"
    assert (tmp_path / "local/f").is_dir()
