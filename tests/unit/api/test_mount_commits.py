"""A mount's commit whose response is lost, on a real member and without FUSE."""

import os
from contextlib import closing, suppress
from functools import partial

import pytest

from raftos.client.core import Core
from raftos.errors import NoSpace, OutcomeUnknown
from raftos.mount.blocks import Blocks, DiskCache
from raftos.mount.buffers import BufferDirectory, left_unsent
from raftos.mount.metadata import Metadata
from raftos.mount.nodes import Nodes
from raftos.mount.open_file import Mount, OpenFile
from raftos.mount.store import Store
from tests.unit.api.restricted import run


@pytest.mark.parametrize("errors", [[OutcomeUnknown], [OutcomeUnknown, NoSpace], [NoSpace]])
def test_append_is_not_stored_twice(tmp_path, monkeypatch, errors):
    ask, left = Core.ask, list(errors)

    async def failing(*arguments):
        result = await ask(*arguments)
        if left:
            raise left.pop(0)("after the commit")
        return result

    async def scenario(_api, admin):
        await admin.files.put("/log", b"0")
        store, nodes = Store(admin._core), Nodes("/")
        caches = Metadata(store, "/", caches_missing=False), Blocks(store, DiskCache(buffers.path, 0))
        mount = Mount(store, *caches, buffers, nodes, None, print, is_shared=False)
        monkeypatch.setattr(Core, "ask", failing)
        with closing(OpenFile(mount, nodes.found(None, "/log", (await store.lookup("/log")).inode))) as file:
            await file.write(b"a", None)
            with pytest.raises(errors[0]):
                await file.commit()
            with suppress(OSError):
                await file.commit()
        assert (await admin.files.status("/log")).size_bytes == 2
        assert bool(file.conflict) == (NoSpace in errors)

    with closing(BufferDirectory(tmp_path / "buffers")) as buffers:
        run(tmp_path, scenario)


def test_only_a_mounts_own_leftovers_are_deleted(tmp_path):
    (folder := tmp_path / "mount-x").mkdir()
    for name in ("1.data", "0a.cached", "iris.data"):
        (folder / name).touch()
    left_unsent(tmp_path)
    assert [each.name for each in folder.iterdir()] == ["iris.data"]


@pytest.mark.parametrize("has_ended", [False, True])
def test_unsent_file_survives_a_failed_listing(tmp_path, monkeypatch, has_ended):
    def fail_once(original, path):
        if str(path) == str(directory.path) and errors:
            raise errors.pop()
        return original(path)

    errors = [PermissionError()]
    directory = BufferDirectory(tmp_path)
    buffer = directory.create()
    buffer.write_all(b"the only copy", 0)
    buffer.mark_unsent("/file")
    buffer.close()
    if has_ended:
        directory.close()
    for name in ("listdir", "scandir"):
        monkeypatch.setattr(os, name, partial(fail_once, getattr(os, name)))
    if has_ended:
        left_unsent(tmp_path)
    else:
        with pytest.raises(PermissionError):
            directory.close()
        directory.close()
    assert [each.read_bytes() for each in left_unsent(tmp_path)] == [b"the only copy"]
