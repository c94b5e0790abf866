"""A download of outputs keeps the local files that it replaces."""

import asyncio

import pytest

from raftos import AsyncClient, Client
from raftos.client.files.dir_sync.trash import home_trash
from raftos.client.jobs.outputs import download_outputs
from raftos.errors import RaftosError
from tests.unit.client.conftest import file_cluster as file_cluster
from tests.unit.client.conftest import home as home
from tests.unit.client.conftest import memory_cluster as memory_cluster


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


@pytest.fixture
def fetch(file_cluster, out):
    """A function that stores outputs of these names, and downloads them into `out`."""

    async def download():
        async with AsyncClient() as client:
            await download_outputs(client._core, client.files, client.tasks, {"1": "/job/1"}, out)

    def run(*names):
        with Client() as client:
            client.files.put_many((f"/job/1/output/{name}", b"result") for name in names)
        asyncio.run(download())

    return run


def trashed():
    return {path.name: path.read_text() for path in home_trash().rglob("*") if path.is_file()}


@pytest.mark.parametrize("names", [["sub/a"], ["sub/a", "b"]], ids=["alone", "in a batch"])
def test_edited_file_goes_to_the_trash(fetch, out, caplog, names):
    fetch(*names)
    (out / "sub/a").write_text("edited")
    fetch()
    assert (out / "sub/a").read_text() == "result"
    [run] = home_trash().iterdir()
    assert (run / "sub/a").read_text() == "edited"
    assert str(run) in caplog.text


def test_equal_file_is_not_kept(fetch, caplog):
    fetch("a")
    fetch()
    assert not home_trash().exists()
    assert not caplog.text


def test_file_behind_a_link_is_kept(fetch, out):
    out.mkdir()
    (out / "notes").write_text("edited")
    (out / "a").symlink_to("notes")
    fetch("a")
    assert trashed() == {"notes": "edited"}


def test_file_that_cannot_be_kept_stays(fetch, out):
    fetch("a")
    (out / "a").write_text("edited")
    home_trash().parent.mkdir(exist_ok=True)
    home_trash().touch()
    with pytest.raises(RaftosError, match="move it away"):
        fetch("b")
    assert (out / "a").read_text() == "edited"
    assert (out / "b").read_text() == "result"
