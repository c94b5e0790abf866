"""The SDK's file uploads and downloads, against members that store real chunks."""

from __future__ import annotations

import asyncio
import errno
import importlib.util
import io
import os
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from random import Random
from types import SimpleNamespace

import psutil
import pytest
from blake3 import blake3

from raftos.client import AsyncClient, Client
from raftos.client.files.bundler import Bundler, Chunk
from raftos.client.files.sender import MAX_WINDOWS, MIN_WINDOWS, Sender
from raftos.client.files.upload import Upload
from raftos.consensus.memory import MemoryCluster
from raftos.errors import Conflict, NotFound, RaftosError, Unavailable
from raftos.security.keys import administrator
from raftos.state.domains.files import CHUNK_BYTES, Abandon
from tests.unit.client.conftest import SECRET

pytestmark = pytest.mark.usefixtures("file_cluster")

LONG = Random(1).randbytes(3 * CHUNK_BYTES + 5)


@pytest.mark.slow
def test_only_changed_chunks_are_sent() -> None:
    with Client() as client:
        first = client.files.put("/a", LONG)
        assert first.version == 1
        assert first.size_bytes == len(LONG)
        assert first.sent_bytes == len(LONG)
        assert first.sha256 == sha256(LONG).hexdigest()
        changed = bytearray(LONG)
        changed[CHUNK_BYTES + 7] ^= 1
        assert 0 < client.files.put("/a", io.BytesIO(changed)).sent_bytes <= CHUNK_BYTES
        assert client.files.put("/b", LONG).sent_bytes == 0
        assert client.files.cat("/a") == bytes(changed)
        assert client.files.cat("/a", version=1) == LONG


@pytest.mark.slow
@pytest.mark.parametrize(
    "size_bytes", [0, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 17 * CHUNK_BYTES + 3]
)
def test_files_of_any_size_round_trip(tmp_path: Path, size_bytes: int) -> None:
    """The sizes cover chunk and window boundaries, and buffer reuse."""
    content = Random(size_bytes).randbytes(size_bytes)
    here, back = tmp_path / "here", tmp_path / "back"
    here.write_bytes(content)
    with Client() as client:
        assert client.files.put("/a", here).size_bytes == size_bytes
        client.files.get("/a", back)
        assert client.files.put("/stream", io.BytesIO(content)).size_bytes == size_bytes
        with client.files.open("/stream") as file:
            assert file.read() == content
    assert back.read_bytes() == content


@pytest.mark.slow
def test_distant_upload_has_more_windows_in_flight_and_reuses_no_buffer_early(monkeypatch) -> None:
    content, send, in_flight = Random(2).randbytes(18 * CHUNK_BYTES), Sender.send, [0]

    async def slow_send(self, chunks, groups):
        in_flight.append(in_flight[-1] + 1)
        await asyncio.sleep(1.5)
        sent_bytes = await send(self, chunks, groups)
        in_flight.append(in_flight[-1] - 1)
        return sent_bytes

    monkeypatch.setattr(Sender, "send", slow_send)
    monkeypatch.setattr("raftos.client.files.sender.WINDOW_INTERVAL_S", 1e-6)
    with Client() as client:
        client.files.put("/a", io.BytesIO(content))
        assert client.files.cat("/a") == content
    assert MIN_WINDOWS < max(in_flight) <= MAX_WINDOWS


def test_streamed_write_commits_only_on_successful_exit() -> None:
    with Client() as client:
        with client.files.open("/a", "wb") as file:
            for at in range(0, len(LONG), 1_000_003):
                file.write(LONG[at : at + 1_000_003])
            with pytest.raises(NotFound):
                client.files.stat("/a")
        with client.files.open("/a") as file:
            file.seek(CHUNK_BYTES - 2)
            assert file.read(5) == LONG[CHUNK_BYTES - 2 : CHUNK_BYTES + 3]
            file.seek(-3, io.SEEK_END)
            assert file.read() == LONG[-3:]
        with pytest.raises(TypeError), client.files.open("/b", "wb") as file:
            file.writelines([b"half", None])  # type: ignore[list-item]
        assert client.files.version("/b") == 0


def test_buffered_wrapper_does_not_commit_a_partial_file() -> None:
    """The wrapper closes the file before the file's own `__exit__` sees the exception."""

    def write(client: Client, lines: Iterable[bytes]) -> None:
        with client.files.open("/a", "wb") as file, io.BufferedWriter(file) as buffered:
            buffered.writelines(lines)

    with Client() as client:
        with pytest.raises(ZeroDivisionError):
            write(client, (b"%d" % (1 // number) for number in (1, 0)))
        assert client.files.version("/a") == 0
        write(client, [b"whole"])
        assert client.files.cat("/a") == b"whole"


def test_tree_listing_continues_past_a_deleted_folder() -> None:

    async def scenario() -> list[str]:
        listed = []
        async with AsyncClient() as client:
            for name in "ab":
                await client.files.put(f"/t/{name}/x", b"x")
            async for found in client.files.tree("/t"):
                listed.append(found.path)
                if found.path == "/t/a":
                    await client.files.rm("/t/a/x")
            with pytest.raises(NotFound):
                await anext(client.files.tree("/t/a"))
        return listed

    assert asyncio.run(scenario()) == ["/t/a", "/t/b", "/t/b/x"]


def test_file_is_not_committed_after_a_failed_write(memory_cluster: MemoryCluster) -> None:
    """Repeating the write is rejected too, because part of it may already be stored."""
    others = list(memory_cluster.members)[1:]
    with Client(timeout_s=0.5) as client:
        file = client.files.open("/a", "wb")
        for member in others:
            memory_cluster.cut(member)
        with pytest.raises(Unavailable):
            file.write(LONG)
        for member in others:
            memory_cluster.heal(member)
        with pytest.raises(Conflict, match="restart the upload"):
            file.write(LONG)
        with pytest.raises(Conflict, match="restart the upload"):
            file.close()
        assert client.files.version("/a") == 0


@pytest.mark.slow
def test_open_reader_keeps_its_version_if_another_file_takes_its_path() -> None:
    """The new file at that path is also at version 1, so the version alone cannot detect it."""
    with Client() as client:
        client.files.put("/a", b"old" * CHUNK_BYTES)
        with client.files.open("/a") as file:
            assert file.read(3) == b"old"
            client.files.mv("/a", "/old")
            client.files.put("/a", b"NEW" * CHUNK_BYTES)
            assert file.read() == b"old" * (CHUNK_BYTES - 1)
            client.files.rm("/old")
            client.files.purge("/old")
            file.seek(0)
            with pytest.raises(Conflict, match="read it again"):
                file.read()


def test_expired_upload_cannot_continue() -> None:
    """The chunks sent before the expiry may already be deleted."""
    first, second = [
        Chunk(blake3(piece).digest(), memoryview(piece))
        for piece in (LONG[:CHUNK_BYTES], LONG[CHUNK_BYTES : 2 * CHUNK_BYTES])
    ]

    async def scenario() -> None:
        async with AsyncClient() as client:
            core = client.files._core
            running = Upload(core, Sender(core), "/a")
            await running.add([first])
            await core.command(Abandon(running.id), lambda _: None)
            with pytest.raises(Conflict, match="expired"):
                await running.add([second])
            await running.abandon()

    asyncio.run(scenario())


def test_partitioned_member_rejects_chunks(file_cluster: list[str], memory_cluster: MemoryCluster) -> None:
    """Its placement may be outdated, so it could store the chunk on a former replica."""
    chunk = Chunk(blake3(b"content").digest(), memoryview(b"content"))

    async def scenario() -> None:
        async with AsyncClient([file_cluster[2]], token=str(administrator(SECRET)), timeout_s=0.5) as client:
            sender = Sender(client.files._core)
            assert await sender.send([chunk], [2]) == len(chunk.data)
            memory_cluster.cut("n3")
            with pytest.raises(Unavailable):
                await sender.send([chunk], [2])

    asyncio.run(scenario())


def test_second_conditional_write_conflicts() -> None:
    with Client() as client:
        client.files.put("/a", b"first", expect_version=0)
        with pytest.raises(Conflict, match="at version 1"):
            client.files.put("/a", b"late", expect_version=0)
        assert [each.version for each in client.files.log("/a")] == [1]


def test_put_many_keeps_no_small_file_open(tmp_path: Path, monkeypatch) -> None:
    """A thousand are in flight, which is above the usual limits on open files."""
    put, most_open = Bundler.put, [0]

    async def counting_put(self, short, group):
        most_open.append(sum(each.path.endswith(".small") for each in psutil.Process().open_files()))
        return await put(self, short, group)

    monkeypatch.setattr(Bundler, "put", counting_put)
    items = [(f"/{number}", tmp_path / f"{number}.small") for number in range(1, 6)]
    for path, file in items:
        file.write_text(path)
    with Client() as client:
        assert [each.size_bytes for each in client.files.put_many(items)] == [2] * 5
    assert most_open == [0] * 6


@pytest.mark.slow
def test_put_many_and_get_many_report_errors_per_file(tmp_path: Path) -> None:
    """Each error names its file, including a missing local file."""
    long = "ä" * 127
    items = [(f"/d/{number}", f"{number}".encode()) for number in (*range(300), long)]
    with Client() as client:
        client.files.put("/f", b"a file")
        outcomes = client.files.put_many([*items, ("/f/x", b"beneath it"), ("/gone", tmp_path / "gone")])
        gone, beneath = outcomes.pop(), outcomes.pop()
        assert isinstance(beneath, Conflict)
        assert "/f/x" in str(beneath)
        assert str(tmp_path / "gone") in str(gone)
        assert not any(isinstance(outcome, RaftosError) for outcome in outcomes)
        assert client.files.du("/d").files == 301
        here = [(path, tmp_path / path[1:]) for path, _ in items]
        (tmp_path / "taken").write_text("a file")
        downloads = client.files.get_many(
            [*here, ("/none", tmp_path / "none"), ("/f", tmp_path / "taken" / "f")]
        )
        taken, none = downloads.pop(), downloads.pop()
        assert isinstance(none, NotFound)
        assert str(tmp_path / "taken") in str(taken)
        assert not any(isinstance(outcome, RaftosError) for outcome in downloads)
        assert all(file.read_text() == file.name for _, file in here)


def test_sync_compares_contents(tmp_path: Path) -> None:
    """A changed file of the same size is sent; extra remote files are removed only with `delete`."""
    folder = tmp_path / "mine"
    (folder / "x").mkdir(parents=True)
    for name in ("a", "b", "x/c"):
        (folder / name).write_text(name)
    with Client() as client:
        client.files.put("/f/old", b"old")
        assert client.files.sync(folder, "/f").sent == 3
        (folder / "b").write_text("B")
        (folder / "empty").mkdir()
        (folder / "tab\t").write_text("no such name there")
        done = client.files.sync(folder, "/f", delete=True)
        assert done.sent == 1
        assert done.same == 2
        assert done.deleted == 1
        assert done.sent_bytes == 1
        assert [each.path for each in done.skipped] == [str(folder / "tab\t")]
        assert [found.path for found in client.files.tree("/f")] == [
            "/f/a", "/f/b", "/f/empty", "/f/x", "/f/x/c",
        ]  # fmt: skip


def test_sync_skips_an_unreadable_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Treating it as empty would delete its files in the cluster."""
    (tmp_path / "mine" / "x").mkdir(parents=True)
    (tmp_path / "mine" / "x" / "only").write_text("copy")
    scandir = os.scandir

    def fail(folder: str) -> object:
        if str(folder).endswith("/mine/x"):
            raise PermissionError(errno.EACCES, "Permission denied", folder)
        return scandir(folder)

    with Client() as client:
        client.files.sync(tmp_path / "mine", "/f")
        monkeypatch.setattr(os, "scandir", fail)
        assert len(client.files.sync(tmp_path / "mine", "/f", delete=True).skipped) == 1
        assert client.files.cat("/f/x/only") == b"copy"


def test_temporary_download_names_do_not_collide(tmp_path: Path) -> None:
    """Two copies of the module simulate two containers with the same PID and counters."""
    specification = importlib.util.find_spec("raftos.client.files.staging")
    assert specification is not None
    assert specification.loader is not None
    one, other = (importlib.util.module_from_spec(specification) for _ in range(2))
    for container in (one, other):
        specification.loader.exec_module(container)
    stagings = one.Staging(), other.Staging()
    with stagings[0].open(tmp_path / "a") as first, stagings[1].open(tmp_path / "b") as second:
        first.write(b"first")
        second.write(b"2nd")
    for each in stagings:
        each.commit()
    assert [(tmp_path / name).read_bytes() for name in "ab"] == [b"first", b"2nd"]


def test_sync_sends_other_files_when_one_is_unreadable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def open_or_fail(path: Path, *arguments, **options):  # No mode stops root.
        return opened(Path("/proc/self/mem") if path.name == "bad" else path, *arguments, **options)

    opened = Path.open
    folder = tmp_path / "mine"
    folder.mkdir()
    (folder / "bad").touch()
    (folder / "good").write_text("good")
    monkeypatch.setattr(Path, "open", open_or_fail)
    with Client() as client:
        client.files.put("/f/bad", b"")
        with pytest.raises(RaftosError, match="bad"):
            client.files.sync(folder, "/f", delete=True)
        assert client.files.cat("/f/good") == b"good"


def test_sync_does_not_delete_a_concurrently_written_file(tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "new").write_text("new")
    with Client() as client, Client() as other:
        other.files.put("/f/old", b"old")

        def meanwhile(_done: int, _whole: int) -> None:
            other.files.put("/f/old", b"newer")

        with pytest.raises(Conflict, match="/f/old"):
            client.files.sync(tmp_path / "mine", "/f", delete=True, progress=meanwhile)
        assert client.files.cat("/f/old") == b"newer"


def test_download_preserves_symlink_mode_and_owner(tmp_path: Path) -> None:
    key, link = tmp_path / "key", tmp_path / "link"
    key.write_bytes(b"old")
    key.chmod(0o600)
    owner = 1 if os.geteuid() == 0 else os.geteuid()
    os.chown(key, owner, -1)
    link.symlink_to(key)
    with Client() as client:
        client.files.put("/key", b"new")
        client.files.get("/key", link)
    assert key.read_bytes() == b"new"
    assert key.stat().st_mode & 0o777 == 0o600
    assert link.is_symlink()
    assert key.stat().st_uid == owner


@pytest.mark.slow
def test_insertion_sends_one_chunk_from_any_source():
    with Client() as client:
        client.files.put("/a", LONG)
        assert client.files.put("/a", io.BytesIO(b"x" + LONG)).sent_bytes <= CHUNK_BYTES
        with client.files.open("/a", "wb") as file:
            file.write(b"xy" + LONG)
        assert client.files.put("/b", b"xy" + LONG).sent_bytes == 0
        assert client.files.cat("/a") == b"xy" + LONG


def test_sync_warns_about_what_it_skips(tmp_path, caplog) -> None:
    (local := tmp_path / "local").mkdir()
    (local / "a\tb").touch()
    with Client() as client:
        [skipped] = client.files.sync(local, "/copy").skipped
    [message] = caplog.messages
    assert repr(skipped.path) in message


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 5, 60])
def test_download_is_synced_before_it_replaces_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    """A sync that fails shows the order, and that no temporary file remains."""

    def fail(_descriptor: int) -> None:
        raise OSError(errno.EIO, "failed")

    (local := tmp_path / "local").mkdir()
    items = [(f"/{number}", local / str(number)) for number in range(count)]
    with Client() as client:
        client.files.put_many([(path, b"new") for path, _ in items])
        for _, file in items:
            file.write_bytes(b"old")
        with monkeypatch.context() as patch:
            patch.setattr("raftos.common.durable.sync_filesystem", fail)
            patch.setattr("raftos.common.durable.os", SimpleNamespace(**{**vars(os), "fsync": fail}))
            assert all(isinstance(each, RaftosError) for each in client.files.get_many(items))
        assert [file.read_bytes() for file in local.iterdir()] == [b"old"] * count
        client.files.get_many(items)
    assert [file.read_bytes() for file in local.iterdir()] == [b"new"] * count
