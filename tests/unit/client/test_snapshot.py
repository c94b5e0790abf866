"""Saving a snapshot to a path with concurrent writers, symlinks and special files."""

from __future__ import annotations

import asyncio
import fcntl
import os
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftos import Client
from raftos.client import AsyncClient
from raftos.client.atomic_file import begun, put_in_place
from raftos.errors import Conflict, InvalidInput

pytestmark = [pytest.mark.timeout(30), pytest.mark.usefixtures("cluster")]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """An existing file that a save would replace."""
    backup = tmp_path / "backup"
    backup.write_text("the one before")
    return backup


def part_of(file: Path) -> Path:
    return file.with_name(f"{file.name}.raftos.part")


async def save_too(file: Path) -> None:
    async with AsyncClient() as client:
        await client.snapshot.save(file)


def test_concurrent_save_to_the_same_file_is_rejected(file: Path) -> None:
    errors: list[str] = []

    def another(part: Path) -> None:
        whole = part.read_bytes()
        with pytest.raises(Conflict) as caught:
            asyncio.run(save_too(file))
        errors.append(caught.value.message)
        with Client() as other, pytest.raises(Conflict) as caught:
            other.snapshot.save(file)
        errors.append(caught.value.message)
        assert part.read_bytes() == whole

    with Client() as client:
        saved = client.snapshot.save(file, check=another)
        assert (
            errors
            == [f"another save to {file} is in progress; wait for it to finish, or save to another file"] * 2
        )
        assert file.stat().st_size == saved.size_bytes
        assert not part_of(file).exists()
        assert client.snapshot.save(file).size_bytes == saved.size_bytes


def test_locked_part_file_is_left_alone(file: Path) -> None:
    """Once the lock is released, the leftover part file is replaced."""
    with Client() as client:
        with part_of(file).open("wb") as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            held.write(b"half")
            held.flush()
            with pytest.raises(Conflict, match="another save"):
                client.snapshot.save(file)
            assert part_of(file).read_bytes() == b"half"
            assert file.read_text() == "the one before"
        assert client.snapshot.save(file).size_bytes == file.stat().st_size
    assert not part_of(file).exists()


def test_replaced_part_file_is_not_renamed_or_deleted(file: Path) -> None:

    def replaced(part: Path) -> None:
        part.unlink()
        part.write_text("somebody else's")

    with Client() as client, pytest.raises(Conflict, match="removed or replaced meanwhile"):
        client.snapshot.save(file, check=replaced)
    assert part_of(file).read_text() == "somebody else's"
    assert file.read_text() == "the one before"


def test_concurrent_writers_never_share_a_part_file(file: Path) -> None:
    holders = 0
    counting = threading.Lock()
    begin = threading.Barrier(8)

    def often(_: int) -> int:
        nonlocal holders
        done = 0
        begin.wait()
        for _ in range(100):
            try:
                with begun(file) as opened:
                    with counting:
                        holders += 1
                        assert holders == 1
                    opened.write(b"whole")
                    opened.flush()
                    with counting:
                        holders -= 1
                    put_in_place(opened, file)
                done += 1
            except Conflict:
                pass
        return done

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(often, range(8))) > 0
    assert file.read_bytes() == b"whole"
    assert not part_of(file).exists()


def test_a_symbolic_link_is_followed(file: Path, tmp_path: Path) -> None:
    """The link may be dangling. The part file is created next to the target, and the link remains."""
    folder = tmp_path / "links"
    folder.mkdir()
    link, twice, dangling = folder / "link", folder / "twice", folder / "dangling"
    link.symlink_to("../backup")
    twice.symlink_to(link)
    dangling.symlink_to(tmp_path / "new")
    parts: list[Path] = []
    with Client() as client:
        for name, target in ((link, file), (twice, file), (dangling, tmp_path / "new")):
            saved = client.snapshot.save(name, check=parts.append)
            assert name.is_symlink()
            assert target.stat().st_size == saved.size_bytes
            assert parts[-1] == part_of(target)
    assert {each.name for each in folder.iterdir()} == {"link", "twice", "dangling"}


@pytest.mark.parametrize("at", ["backup", "backup.raftos.part", "link"])
@pytest.mark.parametrize("kind", ["a directory", "a FIFO", "a socket"])
def test_special_file_is_not_replaced(tmp_path: Path, kind: str, at: str) -> None:
    special = tmp_path / ("special" if at == "link" else at)
    if kind == "a directory":
        special.mkdir()
    else:
        os.mknod(special, 0o600 | {"a FIFO": stat.S_IFIFO, "a socket": stat.S_IFSOCK}[kind])
    (tmp_path / "link").symlink_to(special)
    before = special.stat()
    there = {each.name for each in tmp_path.iterdir()}
    with Client() as client, pytest.raises(InvalidInput, match=f"is {kind}"):
        client.snapshot.save(tmp_path / ("link" if at == "link" else "backup"))
    assert os.path.samestat(before, special.stat())
    assert {each.name for each in tmp_path.iterdir()} == there
