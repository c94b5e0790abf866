"""A file that changes during its upload is stored as one whole version, or not at all."""

import os
from functools import partial
from io import FileIO

import pytest

from raftos.client import Client, contexts
from raftos.client.files import change_guard
from raftos.errors import RaftosError
from raftos.launcher.api import Api, JobError

pytestmark = pytest.mark.usefixtures("file_cluster")

SMALL, LARGE = 1_000, 9 * 2**20


def overwrite(path):
    with path.open("r+b") as file:
        file.write(b"B" * path.stat().st_size)


def truncate(path):
    os.truncate(path, 10)


def append(path):
    with path.open("ab") as file:
        file.write(b"AAA")


class Changing(FileIO):
    """A real file, which `change` modifies after its first 500 bytes were read."""

    def __init__(self, path, change):
        super().__init__(path)
        self.change = partial(change, path)

    def readinto(self, view):
        if self.change is None:
            return super().readinto(view)
        count = super().readinto(view[:500])
        self.change()
        self.change = None
        return count

    def read(self, size):
        buffer = memoryview(bytearray(size))
        return bytes(buffer[: self.readinto(buffer)])


@pytest.fixture(params=["sdk", "launcher"])
def put(request, file_cluster, monkeypatch):
    with Client() as client:
        if request.param == "sdk":
            yield client.files.put
            return
    monkeypatch.setenv("RAFTOS_TOKEN", contexts.resolve(None, None).token)
    monkeypatch.setenv("RAFTOS_ENDPOINTS", ",".join(file_cluster))
    api = Api()
    yield api.upload
    api._connection.close()


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [SMALL, LARGE])
def test_changed_file_is_rejected_and_appended_file_is_stored(put, tmp_path, size_bytes):
    local = tmp_path / "data"
    with Client() as client:
        client.files.put("/data", b"before")
        for change in (overwrite, truncate):
            local.write_bytes(b"A" * size_bytes)
            with Changing(local, change) as file, pytest.raises((RaftosError, JobError), match="changed"):
                put("/data", file)
            assert client.files.cat("/data") == b"before"
        local.write_bytes(b"A" * size_bytes)
        with Changing(local, append) as file:
            put("/data", file)
        assert client.files.cat("/data") in {b"A" * size_bytes, local.read_bytes()}


def test_sync_names_an_old_file_that_changes_and_copies_the_rest(tmp_path, monkeypatch):
    monkeypatch.setattr(change_guard, "RECENT_NS", 0)
    tree = tmp_path / "tree"
    tree.mkdir()
    (tree / "busy").write_bytes(b"A" * SMALL)
    (tree / "idle").write_bytes(b"idle")
    os.utime(tree / "busy", (1, 1))
    real_open = type(tree).open

    def open_changing(path, mode="r", *arguments, **options):
        if (path.name, mode) == ("busy", "rb"):
            return Changing(path, overwrite)
        return real_open(path, mode, *arguments, **options)

    monkeypatch.setattr(type(tree), "open", open_changing)
    with Client() as client:
        with pytest.raises(RaftosError, match=r"busy.*changed during the upload") as raised:
            client.files.sync(tree, "/tree")
        assert raised.value.exit_code == 1
        assert [entry.name for entry in client.files.ls("/tree")] == ["idle"]
