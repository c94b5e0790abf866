"""`files.open` does what its mode says or raises first, and a writer never drops data silently."""

import csv
import gc
import gzip
import io
import pickle
import tarfile
import zipfile
from functools import partial
from random import Random
from unittest.mock import patch

import pytest

from raftos.client import AsyncClient, Client
from raftos.client.blocking import Background
from raftos.client.files import handles
from raftos.errors import Conflict, InvalidInput, NotFound, Unreachable
from raftos.state.domains.files import CHUNK_BYTES
from tests.unit.client.programs import run

WRITING = ("wb", "w", "wt", "bw", "w+b", "wb+", "ab", "a", "a+b", "r+b", "r+")


@pytest.fixture
def files(file_cluster):
    with Client() as client:
        client.files.put("/a", b"line 1\n")
        yield client.files


def test_missing_source_of_a_download_is_no_local_error(files, tmp_path):
    with pytest.raises(NotFound) as caught:
        files.get("/missing", tmp_path / "missing", preserve=True)
    assert not isinstance(caught.value, OSError)


def test_unknown_modes_and_options_change_nothing(files):
    for mode in ("", "b", "rw", "wbt", "wbb", "read", "RB", None):
        with pytest.raises(InvalidInput):
            files.open("/a", mode)
    for mode, name in (("w", "encoding"), ("w", "newline"), ("w", "colour"), ("wb", "errors")):
        with pytest.raises(InvalidInput, match=name):
            files.open("/a", mode, **{name: "wrong"})
    with files.open("/a", "br") as file:
        assert file.read() == b"line 1\n"
    assert files.version("/a") == 1


def test_every_writing_mode_but_r_creates_a_file(files):
    for mode in (*(each for each in WRITING if "r" not in each), "xb", "x", "x+b"):
        with files.open(f"/new/{mode}", mode) as file:
            file.write(b"new")
        assert files.cat(f"/new/{mode}") == b"new"


def random_calls(rng, mode):
    def data():
        text = "".join(rng.choices("aé€\n\r", k=rng.randrange(9))) * rng.choice((1, 1, 1, 9_000))
        return text.encode() if "b" in mode else text

    for _ in range(rng.randrange(12)):
        calls = [("write", data()), ("writelines", [data(), data()]), ("read",), ("read", rng.randrange(5))]
        calls += [("readline",), ("readlines",), ("tell",), ("flush",), ("readable",), ("writable",)]
        if "+" in mode or "r" in mode:
            calls += [("seek", 0), ("seek", 0, io.SEEK_END), ("truncate", 0)]
            calls += [("seek", rng.randrange(30), rng.randrange(3)), ("truncate",)] * ("b" in mode)
        yield rng.choice(calls)


def outcomes(opener, calls):
    def outcome(name, *arguments):
        try:
            return getattr(file, name)(*arguments)
        except (OSError, ValueError) as error:
            return type(error)
        finally:
            file.flush()  # Without it, the results of a local file depend on its buffer's size.

    try:
        with opener() as file:
            return [outcome(*call) for call in calls]
    except (FileNotFoundError, FileExistsError) as error:
        return error.errno


@pytest.mark.parametrize("rounds", [25, pytest.param(200, marks=pytest.mark.nightly)])
def test_random_modes_and_calls_agree_with_the_built_in_open(files, tmp_path, rounds):
    rng = Random(1)
    for number in range(rounds):
        local = tmp_path / str(number // 5)
        mode = rng.choice("rrwax") + rng.choice(("", "t", "b", "b"))
        mode += rng.choice(("", "+")) * (local.exists() or "r" not in mode)
        text = {} if "b" in mode else rng.choice(({}, {}, {"newline": ""}, {"newline": "\r\n"}))
        calls, model = (
            list(random_calls(rng, mode)),
            {"buffering": 0} if "b" in mode else {"encoding": "utf-8"},
        )
        expected = outcomes(partial(open, local, mode, **text, **model), calls)
        assert outcomes(partial(files.open, local, mode, **text), calls) == expected, (number, mode)
        assert files.cat(local) == local.read_bytes() if local.exists() else not files.version(local)


@pytest.mark.slow
def test_random_reads_of_a_large_file(files):
    rng = Random(1)
    files.put("/a", content := rng.randbytes(3 * CHUNK_BYTES))
    with files.open("/a") as file, io.BytesIO(content) as model:
        for size in (2 * CHUNK_BYTES + 1, 9, *rng.choices((1, 70_000, 10**6, -1), k=30)):
            assert file.read(size) == model.read(size)
            at = max(0, model.tell() + rng.choice((0, 0, -(10**5), 10**5, -(10**7))))
            assert file.seek(at) == model.seek(at)


def test_reads_after_a_seek_fetch_little(files):
    files.put("/a", bytes(2 * CHUNK_BYTES))
    with patch.object(handles, "read_range", wraps=handles.read_range) as reads, files.open("/a") as file:
        for at in (7_000_000, 4, 3_000_000):
            file.seek(at)
            file.read(200_000)
    assert [call.args[-1] < 300_000 for call in reads.call_args_list] == [True] * 3


def test_appended_text_has_one_byte_order_mark(files):
    for encoding in ("utf-16", "utf-8-sig"):
        for mode in "wa":
            with files.open("/a", mode, encoding=encoding) as file:
                file.write(mode)
        assert files.cat("/a") == "wa".encode(encoding)


def test_text_is_discarded_after_an_error_or_without_close(files, caplog):
    for mode in ("w", "wt"):
        with pytest.raises(TypeError), files.open("/a", mode) as file:
            file.writelines(["half", None])
        files.open("/a", mode).write("unclosed")
    gc.collect()
    assert files.version("/a") == 1
    assert caplog.text.count("never closed") == 2


def test_file_with_a_failed_write_is_not_committed(files):
    file = files.open("/a", "wb")
    file.writelines([b"1", b"2"])
    with patch.object(handles.AsyncWriting, "write", side_effect=Unreachable("")), pytest.raises(Unreachable):
        file.write(bytes(10**6))
    with pytest.raises(Conflict):
        file.close()
    assert files.version("/a") == 1


def test_gzip_csv_and_pickle_round_trip(files):
    rows = [["é", "two\r\nlines"], ["", '"']] * 9_000
    with files.open("/c", "w", newline="") as file:
        csv.writer(file).writerows(rows)
    with files.open("/c", "r", newline="") as file:
        assert list(csv.reader(file)) == rows
    with files.open("/p", "wb") as file, gzip.open(file, "wb") as packed:
        pickle.dump(rows, packed)
    with files.open("/p") as file, gzip.open(file) as packed:
        assert pickle.load(packed) == rows  # noqa: S301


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


@pytest.mark.slow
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


def replace_with_same_number(files):
    files.mv("/a", "/moved")
    assert files.put("/a", b"another file\n").version == 1


@pytest.mark.parametrize("mode", ["ab", "r+b"])
def test_closing_notices_another_file_with_the_same_version_number(files, mode):
    file = files.open("/a", mode)
    file.write(b"more\n")
    replace_with_same_number(files)
    with pytest.raises(Conflict):
        file.close()
    assert files.cat("/a") == b"another file\n"


@pytest.mark.parametrize("size_bytes", [0, 1, CHUNK_BYTES + 1])
def test_condition_matches_only_its_own_file(files, size_bytes):
    old = files.condition("/a")
    replace_with_same_number(files)
    with pytest.raises(Conflict):
        files.put("/a", bytes(size_bytes), expect_version=old)
    with pytest.raises(Conflict):
        files.rm("/a", expect_version=old)
    assert files.put("/a", bytes(size_bytes), expect_version=files.stat("/a").condition).version == 2
    assert files.condition("/missing") == 0
