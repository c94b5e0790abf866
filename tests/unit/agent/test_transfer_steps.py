"""A transfer gives a copy the volume's name only when it is complete and durable."""

import ctypes
import io
import os
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from raftos.agent.transfer import __main__ as program
from raftos.agent.transfer.__main__ import archive_blocks, run
from raftos.backup.cipher import Cipher

STEPS = ["upload", "download", "upload_rest", "download_rest"]
OLD_KEY = b"o" * 32
NEW_KEY = b"n" * 32


def test_contents_are_synced_before_the_rename_and_its_directory_after(tmp_path, monkeypatch):
    source, volumes, syncs = tmp_path / "source", tmp_path / "volumes", []
    data = volumes / "db" / "data"
    source.mkdir()
    volumes.mkdir()
    (source / "file").write_text("text")
    archive = b"".join(archive_blocks(source, "/a", {}))
    client = SimpleNamespace(files=SimpleNamespace(open=lambda *_: io.BytesIO(archive)))
    libc = SimpleNamespace(syncfs=lambda _: syncs.append(("file system", data.exists())))
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: libc)
    monkeypatch.setattr(os, "fsync", lambda opened: syncs.append((os.fstat(opened).st_ino, data.exists())))
    for _ in range(2):  # A repeated step syncs too, because the first may have crashed after the rename.
        run(client, "import", "/a", data, {})
    assert (data / "file").read_text() == "text"
    assert syncs == [("file system", False), *[(volumes.stat().st_ino, True)] * 2]


@pytest.fixture
def run_step(tmp_path, monkeypatch):
    """Runs a step of a move from `old/data` to `new/data`, and returns its error."""

    def upload_stream(path, produce):
        (tmp_path / path).write_bytes(b"".join(produce()))

    def run_step(step, *keys):
        monkeypatch.setattr(program, "CIPHER", Cipher(*keys))
        return program.main(step, "store", str(tmp_path / ("old" if "upload" in step else "new") / "data"))

    (tmp_path / "store").mkdir()
    (tmp_path / "old/data").mkdir(parents=True)
    (tmp_path / "old/data/file").write_text("text")
    client = SimpleNamespace(files=SimpleNamespace(open=open))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(program, "Client", lambda **_: nullcontext(client))
    monkeypatch.setattr(program, "Api", lambda: SimpleNamespace(upload_stream=upload_stream))
    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: SimpleNamespace(syncfs=lambda _: 0))
    return run_step


@pytest.mark.parametrize("done", [1, 2, 3])
def test_move_fails_if_a_rotation_ends_between_two_steps(tmp_path, run_step, done):
    for step in STEPS[:done]:
        assert run_step(step, OLD_KEY) is None
    assert "cluster secret was changed" in run_step(STEPS[done], NEW_KEY)
    assert (tmp_path / "old/data/file").read_text() == "text"
    assert not (tmp_path / "new").exists()


def test_move_continues_during_a_rotation(tmp_path, run_step):
    assert run_step("upload", OLD_KEY) is None
    for step in STEPS[1:]:
        assert run_step(step, NEW_KEY, OLD_KEY) is None
    assert (tmp_path / "new/data/file").read_text() == "text"


@pytest.mark.parametrize("done", [0, 2])
def test_missing_source_is_not_moved_as_an_empty_volume(tmp_path, run_step, done):
    for step in STEPS[:done]:
        assert run_step(step, OLD_KEY) is None
    (tmp_path / "old").rename(tmp_path / "elsewhere")
    assert "cannot read" in run_step(STEPS[done], OLD_KEY)


def test_source_that_is_renamed_during_its_listing_is_copied_whole(tmp_path, run_step, monkeypatch):
    def list_and_rename(path):
        monkeypatch.setattr(os, "listdir", listdir)
        names = listdir(path)
        (tmp_path / "old/data").rename(tmp_path / "elsewhere")
        return names

    listdir = os.listdir
    for step in STEPS:
        if step == "upload_rest":
            monkeypatch.setattr(os, "listdir", list_and_rename)
        assert run_step(step, OLD_KEY) is None
    assert (tmp_path / "elsewhere").exists()
    assert (tmp_path / "new/data/file").read_text() == "text"
