"""`files.open` does what its mode says or raises first, and a writer never drops data silently."""

import gc
import gzip
import io
import tarfile
import zipfile
from random import Random
from unittest.mock import patch

import pytest

from raftos.client import AsyncClient, Client
from raftos.client.blocking import Background
from raftos.errors import Conflict, InvalidInput
from raftos.state.domains.files import CHUNK_BYTES
from tests.unit.client.test_sync import run

WRITING = ("wb", "w", "wt", "bw", "w+b", "wb+", "ab", "a", "a+b", "r+b", "r+")


@pytest.fixture
def files(file_cluster):
    with Client() as client:
        client.files.put("/a", b"line 1\n")
        yield client.files


def test_unknown_and_text_reading_modes_change_nothing(files):
    for mode in ("r", "rt", "", "b", "rw", "wbt", "wbb", "read", "RB", None):
        with pytest.raises(InvalidInput):
            files.open("/a", mode)
    with files.open("/a", "br") as file:
        assert file.read() == b"line 1\n"
    assert files.version("/a") == 1


def test_every_writing_mode_creates_a_file(files):
    for mode in (*WRITING, "xb", "x", "x+b"):
        with files.open(f"/new/{mode}", mode) as file:
            file.write(b"new")
        assert files.cat(f"/new/{mode}") == b"new"


def test_modes_act_as_on_a_local_file(files, tmp_path):
    def use(file):
        seen = [file.tell(), file.write(b"LI"), file.tell(), file.readable()]
        if file.readable():
            seen += [file.seek(1), file.read(3), file.write(b"!"), file.seek(-2, io.SEEK_END), file.read()]
            seen += [file.seek(0), file.readline(), file.seek(-1, io.SEEK_END), file.truncate()]
        return seen

    for mode in WRITING:
        (local := tmp_path / "a").write_bytes(b"line 1\n")
        files.put("/a", local)
        with files.open("/a", mode) as file, io.FileIO(local, mode.replace("t", "")) as model:
            assert use(file) == use(model), mode
        assert files.cat("/a") == local.read_bytes(), mode


def test_opening_without_writing_adds_no_version(files):
    for mode in ("ab", "a+b", "r+b"):
        files.open("/a", mode).close()
    assert files.version("/a") == 1


def test_conditions_are_checked_on_opening(files):
    for mode, version in (("xb", None), ("xb", 1), ("ab", 0), ("r+b", 2)):
        with pytest.raises(Conflict):
            files.open("/a", mode, expect_version=version)


def test_concurrent_write_is_not_overwritten(files):
    for path, mode in (("/a", "ab"), ("/a", "r+b"), ("/b", "ab"), ("/c", "xb")):
        file = files.open(path, mode)
        file.write(b"mine")
        files.put(path, mode.encode())
        with pytest.raises(Conflict):
            file.close()
        assert files.cat(path) == mode.encode()


def test_append_does_not_overwrite_a_file_that_took_its_path(files):
    file = files.open("/a", "ab")
    file.write(b"mine")
    files.mv("/a", "/rotated")
    files.put("/a", b"theirs")
    with pytest.raises(Conflict):
        file.close()
    assert files.cat("/a") == b"theirs"


async def test_append_keeps_a_large_file_and_its_permissions(file_cluster, tmp_path):
    (local := tmp_path / "a").write_bytes(content := Random(1).randbytes(2 * CHUNK_BYTES + 5))
    local.chmod(0o700)
    async with AsyncClient() as client:
        await client.files.put("/a", local, preserve=True)
        async with client.files.open("/a", "a+b") as file:
            await file.write(b"1")
        file = client.files.open("/a", "ab")
        await file.write(b"2")
        await file.commit()
        with pytest.raises(InvalidInput):
            await file.write(b"3")
        await client.files.get("/a", back := tmp_path / "back", preserve=True)
    assert back.read_bytes() == content + b"12"
    assert back.stat().st_mode & 0o777 == 0o700


def test_write_after_the_block_raises(files):
    with files.open("/a", "wb") as file:
        file.close()  # As a wrapper does.
        file.write(b"1")
    with pytest.raises(ValueError, match="closed"):
        file.write(b"2")
    assert files.cat("/a") == b"1"


def test_only_unclosed_writers_warn(files, caplog):
    with gzip.open(files.open("/dropped", "wb"), "wb") as file:
        file.write(b"1")
    files.open("/dropped", "w+b").write(b"1")
    with files.open("/stored", "wb") as file:
        file.write(b"1")
    with pytest.raises(TypeError), files.open("/failed", "wb") as file:
        file.writelines([b"1", None])
    del file
    gc.collect()
    assert ["/dropped" in message for message in caplog.messages] == [True, True]
    assert files.version("/dropped") == 0


def test_writer_that_is_open_at_exit_warns(file_cluster):
    assert (
        "/late" in run("import raftos; f = raftos.Client().files.open('/late', 'wb'); f.write(b'1')").stderr
    )


def test_archives_can_be_written(files):
    with files.open("/t", "wb") as file, tarfile.open(fileobj=file, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("x"))
    with files.open("/t") as file, tarfile.open(fileobj=file) as archive:
        assert archive.getnames() == ["x"]
    for mode, zip_mode in (("wb", "w"), ("r+b", "a")):
        with files.open("/z", mode) as file, zipfile.ZipFile(file, zip_mode) as archive:
            archive.writestr(mode, mode)
    with files.open("/z") as file, zipfile.ZipFile(file) as archive:
        assert [archive.read(name) for name in archive.namelist()] == [b"wb", b"r+b"]


def test_tell_does_not_wait_for_the_event_loop(files):
    """`tarfile` calls it several times for each member."""
    with files.open("/a") as file:
        file.seek(2)
        file.read(3)
        with patch.object(Background, "run", autospec=True, side_effect=Background.run) as calls:
            assert file.tell() == 5
        assert not calls.called
