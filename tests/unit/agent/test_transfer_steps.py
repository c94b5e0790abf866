"""A transfer's last step makes the volume's new name durable."""

import ctypes
import io
import os
from types import SimpleNamespace

from raftos.agent.transfer.__main__ import archive_blocks, run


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
