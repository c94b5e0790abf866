"""Files through the SDK, with real members that keep them: what travels, what appears, and when."""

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

import pytest
from blake3 import blake3

from raftos.client import AsyncClient, Client
from raftos.client.files.bundler import Chunk
from raftos.client.files.sender import Sender
from raftos.client.files.upload import Upload
from raftos.consensus.memory import MemoryCluster
from raftos.errors import Conflict, InvalidInput, NotFound, RaftosError, Unavailable
from raftos.security.keys import administrator
from raftos.state.domains.files import CHUNK_BYTES, Abandon
from tests.unit.client.conftest import SECRET

pytestmark = pytest.mark.usefixtures("shelves")

LONG = Random(1).randbytes(3 * CHUNK_BYTES + 5)


def test_only_what_changed_travels() -> None:
    """One byte of 12 MiB is one chunk; what the cluster has already is not sent again, under any name."""
    with Client() as client:
        first = client.files.put("/a", LONG)
        assert (first.version, first.size_bytes, first.sent_bytes) == (1, len(LONG), len(LONG))
        assert first.sha256 == sha256(LONG).hexdigest()
        changed = bytearray(LONG)
        changed[CHUNK_BYTES + 7] ^= 1
        assert 0 < client.files.put("/a", io.BytesIO(changed)).sent_bytes <= CHUNK_BYTES
        assert client.files.put("/b", LONG).sent_bytes == 0
        assert client.files.cat("/a") == bytes(changed)
        assert client.files.cat("/a", version=1) == LONG


@pytest.mark.parametrize(
    "size_bytes", [0, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 17 * CHUNK_BYTES + 3]
)
def test_a_file_of_any_size_comes_back_as_it_was(tmp_path: Path, size_bytes: int) -> None:
    """Also where a chunk or a window ends with it, and where buffers are used again."""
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


def test_a_file_appears_whole_or_not_at_all() -> None:
    """Written piece by piece, it is there once the block has ended, and never if that raised."""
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


def test_half_a_file_does_not_appear_from_a_wrapper_either() -> None:
    """A wrapper closes the file as it goes, before the file hears that its own block has raised."""

    def write(client: Client, lines: Iterable[bytes]) -> None:
        with client.files.open("/a", "wb") as file, io.BufferedWriter(file) as buffered:
            buffered.writelines(lines)

    with Client() as client:
        with pytest.raises(ZeroDivisionError):
            write(client, (b"%d" % (1 // number) for number in (1, 0)))
        assert client.files.version("/a") == 0
        write(client, [b"whole"])
        assert client.files.cat("/a") == b"whole"


def test_a_folder_that_goes_meanwhile_hides_none_of_the_others() -> None:
    """A busy tree is listed, fetched and synchronized all the same."""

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


def test_a_file_of_which_a_piece_failed_does_not_appear(agreement: MemoryCluster) -> None:
    """Also where the program writes that piece once more: some of it may be there already."""
    others = list(agreement.members)[1:]
    with Client(timeout_s=0.5) as client:
        file = client.files.open("/a", "wb")
        for member in others:
            agreement.cut(member)
        with pytest.raises(Unavailable):
            file.write(LONG)
        for member in others:
            agreement.heal(member)
        with pytest.raises(Conflict, match="restart the upload"):
            file.write(LONG)
        with pytest.raises(Conflict, match="restart the upload"):
            file.close()
        assert client.files.version("/a") == 0


def test_an_open_file_is_read_of_one_piece_or_not_at_all() -> None:
    """A new file where it was begins at version 1, too: nothing of that one is mixed in."""
    with Client() as client:
        client.files.put("/a", b"old" * CHUNK_BYTES)
        with client.files.open("/a") as file:
            assert file.read(3) == b"old"
            client.files.mv("/a", "/old")
            client.files.put("/a", b"NEW" * CHUNK_BYTES)
            with pytest.raises(Conflict, match="read it again"):
                file.read()


def test_an_upload_that_pauses_until_it_has_expired_makes_no_file() -> None:
    """Its first chunks are deleted by then, and only those after the pause would be sent."""
    first, second = [
        Chunk(blake3(piece).digest(), memoryview(piece))
        for piece in (LONG[:CHUNK_BYTES], LONG[CHUNK_BYTES : 2 * CHUNK_BYTES])
    ]

    async def scenario() -> None:
        async with AsyncClient() as client:
            core = client.files._core
            running = Upload(core, Sender(core), "/a")
            await running.add([first])
            await core.command(Abandon(running._upload), lambda _: None)
            with pytest.raises(Conflict, match="expired"):
                await running.add([second])
            await running.abandon()

    asyncio.run(scenario())


def test_a_member_that_is_behind_takes_no_chunk(shelves: list[str], agreement: MemoryCluster) -> None:
    """It may know former holders only, and have one store the chunk that is about to leave with it."""
    chunk = Chunk(blake3(b"content").digest(), memoryview(b"content"))

    async def scenario() -> None:
        async with AsyncClient([shelves[2]], token=str(administrator(SECRET)), timeout_s=0.5) as client:
            sender = Sender(client.files._core)
            assert await sender.send([chunk], [2]) == len(chunk.data)
            agreement.cut("n3")
            with pytest.raises(Unavailable):
                await sender.send([chunk], [2])

    asyncio.run(scenario())


def test_of_two_writers_with_one_expectation_one_wins() -> None:
    """The other one is told, and what it sent is in no file."""
    with Client() as client:
        client.files.put("/a", b"first", expect_version=0)
        with pytest.raises(Conflict, match="at version 1"):
            client.files.put("/a", b"late", expect_version=0)
        assert [each.version for each in client.files.log("/a")] == [1]


def test_many_small_files_travel_together_and_fail_apart(tmp_path: Path) -> None:
    """An error of one is its own, and says whose, also where the file is gone from this machine."""
    long = "ä" * 127
    items = [(f"/d/{number}", f"{number}".encode()) for number in (*range(300), long)]
    with Client() as client:
        client.files.put("/f", b"a file")
        outcomes = client.files.put_many([*items, ("/f/x", b"beneath it"), ("/gone", tmp_path / "gone")])
        gone, beneath = outcomes.pop(), outcomes.pop()
        assert isinstance(beneath, Conflict)
        assert ("/f/x" in str(beneath), str(tmp_path / "gone") in str(gone)) == (True, True)
        assert not any(isinstance(outcome, RaftosError) for outcome in outcomes)
        assert client.files.du("/d").files == 301
        here = [(path, tmp_path / path[1:]) for path, _ in items]
        (tmp_path / "taken").write_text("a file")
        come = client.files.get_many([*here, ("/none", tmp_path / "none"), ("/f", tmp_path / "taken" / "f")])
        taken, none = come.pop(), come.pop()
        assert isinstance(none, NotFound)
        assert str(tmp_path / "taken") in str(taken)
        assert not any(isinstance(outcome, RaftosError) for outcome in come)
        assert all(file.read_text() == file.name for _, file in here)


def test_a_folder_is_synchronized_by_content(tmp_path: Path) -> None:
    """Files of the same size and another content are sent; others there stay unless they are to go."""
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
        with pytest.raises(InvalidInput, match="tab"):
            client.files.sync(folder, "/f", delete=True)
        (folder / "tab\t").unlink()
        done = client.files.sync(folder, "/f", delete=True)
        assert (done.sent, done.same, done.deleted, done.sent_bytes) == (0, 3, 1, 0)
        assert [found.path for found in client.files.tree("/f")] == [
            "/f/a", "/f/b", "/f/empty", "/f/x", "/f/x/c",
        ]  # fmt: skip


def test_a_folder_that_cannot_be_read_is_not_taken_for_an_empty_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its files in the cluster would be deleted, as if they were gone here."""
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
        with pytest.raises(PermissionError):
            client.files.sync(tmp_path / "mine", "/f", delete=True)
        assert client.files.cat("/f/x/only") == b"copy"


def test_two_containers_fetch_into_one_folder(tmp_path: Path) -> None:
    """Their processes have the same number, and have fetched as many files before."""
    specification = importlib.util.find_spec("raftos.client.files.handles")
    assert specification is not None
    assert specification.loader is not None
    one, other = (importlib.util.module_from_spec(specification) for _ in range(2))
    for container in (one, other):
        specification.loader.exec_module(container)
    with one.placed(tmp_path / "a") as first, other.placed(tmp_path / "b") as second:
        first.write(b"first")
        second.write(b"2nd")
    assert [(tmp_path / name).read_bytes() for name in "ab"] == [b"first", b"2nd"]


def test_one_file_that_cannot_be_compared_holds_no_other_up(tmp_path: Path) -> None:
    """It is told as one that cannot be sent; here a read from the disk fails."""
    folder = tmp_path / "mine"
    folder.mkdir()
    (folder / "bad").symlink_to("/proc/self/mem")
    (folder / "good").write_text("good")
    with Client() as client:
        client.files.put("/f/bad", b"")
        with pytest.raises(RaftosError, match="bad"):
            client.files.sync(folder, "/f", delete=True)
        assert client.files.cat("/f/good") == b"good"


def test_synchronizing_deletes_nothing_that_was_written_meanwhile(tmp_path: Path) -> None:
    """Somebody replaces a file, of which there is none here, while others are still sent."""
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "new").write_text("new")
    with Client() as client, Client() as other:
        other.files.put("/f/old", b"old")

        def meanwhile(_done: int, _whole: int) -> None:
            other.files.put("/f/old", b"newer")

        with pytest.raises(Conflict, match="/f/old"):
            client.files.sync(tmp_path / "mine", "/f", delete=True, progress=meanwhile)
        assert client.files.cat("/f/old") == b"newer"


def test_a_file_that_is_fetched_again_stays_where_it_is_and_as_secret(tmp_path: Path) -> None:
    """A symbolic link goes on leading to it, and nobody else may read it now."""
    key, link = tmp_path / "key", tmp_path / "link"
    key.write_bytes(b"old")
    key.chmod(0o600)
    owner = 1 if os.geteuid() == 0 else os.geteuid()
    os.chown(key, owner, -1)
    link.symlink_to(key)
    with Client() as client:
        client.files.put("/key", b"new")
        client.files.get("/key", link)
    assert (key.read_bytes(), key.stat().st_mode & 0o777, link.is_symlink()) == (b"new", 0o600, True)
    assert key.stat().st_uid == owner


def test_insertion_sends_one_chunk_from_any_source():
    with Client() as client:
        client.files.put("/a", LONG)
        assert client.files.put("/a", io.BytesIO(b"x" + LONG)).sent_bytes <= CHUNK_BYTES
        with client.files.open("/a", "wb") as file:
            file.write(b"xy" + LONG)
        assert client.files.put("/b", b"xy" + LONG).sent_bytes == 0
        assert client.files.cat("/a") == b"xy" + LONG
