"""The interface of a backup target, and its implementation for a directory."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Protocol

from raftos.backup.results import TargetError, TargetFull
from raftos.common.durable import DRAFT, make_folder, sync_folder, write_file
from raftos.common.portable import lock_file
from raftos.errors import Conflict, NotFound

CONFIG, PACKS, BACKUPS, LOCK = "raftos-backup.json", "packs", "backups", "lock"


class Target(Protocol):
    """A store of immutable objects. Methods raise TargetError, and NotFound for a missing object."""

    def entries(self) -> set[str]:
        """The names at the top level."""

    def sizes(self, folder: str) -> dict[str, int]:
        """The size of each object in a folder, by its name within the folder."""

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes: ...

    def write(self, name: str, content: bytes) -> None:
        """Store an object atomically and durably."""

    def delete(self, name: str) -> None: ...

    def lock(self) -> AbstractContextManager[None]:
        """Exclude other writers. Raises Conflict."""


def locked_error(target: Target) -> Conflict:
    return Conflict(f"another backup or prune is writing to {target}; retry when it has finished")


class DirectoryTarget:
    """A directory. The kernel releases its lock when the writer dies."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __str__(self) -> str:
        return str(self._path)

    def entries(self) -> set[str]:
        with self._errors("list"), suppress(FileNotFoundError):
            return {each.name for each in self._path.iterdir()} - {"lost+found", CONFIG + DRAFT}
        return set()

    def sizes(self, folder: str) -> dict[str, int]:
        found = {}
        with self._errors("list", folder), suppress(FileNotFoundError):
            for each in (self._path / folder).iterdir():
                with suppress(FileNotFoundError):  # A writer renamed or deleted it.
                    found[each.name] = each.stat().st_size
        return found

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        with self._errors("read", name), suppress(FileNotFoundError), (self._path / name).open("rb") as file:
            file.seek(start)
            return file.read(length)
        raise NotFound(f"{name} is missing from {self}")

    def write(self, name: str, content: bytes) -> None:
        with self._errors("write", name):
            make_folder((self._path / name).parent)
            write_file(self._path / name, content)

    def delete(self, name: str) -> None:
        with self._errors("delete", name):
            (self._path / name).unlink(missing_ok=True)
            sync_folder((self._path / name).parent)

    @contextmanager
    def lock(self) -> Iterator[None]:
        with self._errors("write"):
            if not self._path.exists():
                make_folder(self._path)
            descriptor = os.open(self._path / LOCK, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            with self._errors("lock"):
                try:
                    lock_file(descriptor)
                except BlockingIOError:
                    raise locked_error(self) from None
                for folder in (PACKS, BACKUPS):  # Left by a writer that was killed.
                    for draft in (self._path / folder).glob(f"*{DRAFT}"):
                        draft.unlink()
            yield
        finally:
            os.close(descriptor)

    @contextmanager
    def _errors(self, action: str, name: str = "") -> Iterator[None]:
        try:
            yield
        except OSError as error:
            problem = f"cannot {action} {self._path / name}: {error.strerror}"
            if error.errno in {errno.ENOSPC, errno.EDQUOT}:
                raise TargetFull(f"{problem}; free some space, or run `raftos backup prune`") from error
            raise TargetError(problem) from error
