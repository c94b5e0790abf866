"""The interface of a backup target, and its implementation for a directory."""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Protocol

from raftos.backup.leases import LOCK, Markers, holding, locked_error, new_label, wait_for_other_writers
from raftos.backup.results import TargetError, TargetFull
from raftos.common.durable import DRAFT, make_folder, sync_folder, write_file
from raftos.common.portable import lock_file
from raftos.common.system import read_boot_id
from raftos.common.textinput import WARNINGS
from raftos.errors import NotFound

CONFIG = "raftos-backup.json"
PACKS = "packs"
BACKUPS = "backups"
_PROBE = f"listing{DRAFT}"


class Target(Markers, Protocol):
    """A store of immutable objects. Methods raise TargetError, and NotFound for a missing object."""

    def entries(self) -> set[str]:
        """The names at the top level."""

    def sizes(self, folder: str) -> dict[str, int]:
        """The size of each object in a folder, by its name within the folder."""

    def size(self, name: str) -> int: ...

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes: ...

    def write(self, name: str, content: bytes) -> None:
        """Store an object atomically and durably."""

    def delete(self, name: str) -> None: ...

    def lock(self) -> AbstractContextManager[None]:
        """Exclude other writers. Raises Conflict."""


class DirectoryTarget:
    """A directory. A writer holds a file lock and a lease, because some network filesystems lock per mount.

    A marker is an empty file `KIND.LABEL`, which fits on a full disk. Its stamp is its modification time.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lease: Path | None = None
        self._is_writable = False

    def __str__(self) -> str:
        return str(self._path)

    def entries(self) -> set[str]:
        with self._errors("list"), suppress(FileNotFoundError):
            names = {each.name for each in self._path.iterdir() if not each.name.startswith(f"{LOCK}.")}
            return names - {"lost+found", CONFIG + DRAFT, _PROBE}
        return set()

    def sizes(self, folder: str) -> dict[str, int]:
        found = {}
        with self._errors("list", folder), suppress(FileNotFoundError):
            for each in self._list(self._path / folder):
                with suppress(FileNotFoundError):  # A writer renamed or deleted it.
                    found[each.name] = each.stat().st_size
        return found

    def _list(self, folder: Path) -> list[Path]:
        if self._is_writable:  # A network filesystem caches a listing until this host changes the directory.
            with suppress(OSError):
                (folder / _PROBE).touch(exist_ok=False)
            with suppress(OSError):
                (folder / _PROBE).unlink()
        return list(folder.iterdir())

    def size(self, name: str) -> int:
        with self._errors("read", name), suppress(FileNotFoundError):
            return (self._path / name).stat().st_size
        raise NotFound(f"{name} is missing from {self}")

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        with self._errors("read", name), suppress(FileNotFoundError), (self._path / name).open("rb") as file:
            file.seek(start)
            return file.read(length)
        raise NotFound(f"{name} is missing from {self}")

    def write(self, name: str, content: bytes) -> None:
        file = self._path / name
        self._renew()
        with self._errors("write", name):
            make_folder(file.parent)
            write_file(file, content)
        if name == CONFIG:
            return
        self._give_to_owner(file)
        try:
            self._renew()
        except TargetError:  # Another writer may have deleted the packs of this manifest.
            if name.startswith(BACKUPS):
                with suppress(OSError):
                    file.unlink()
            raise

    def _give_to_owner(self, file: Path) -> None:
        """What root adds to the target of another user must stay readable for that user."""
        if sys.platform != "win32" and os.geteuid() == 0:
            with suppress(OSError):  # Some filesystems have no owners.
                if (owner := (self._path / CONFIG).stat()).st_uid:
                    os.chown(file, owner.st_uid, owner.st_gid, follow_symlinks=False)

    def delete(self, name: str) -> None:
        self._renew()
        with self._errors("delete", name):
            (self._path / name).unlink(missing_ok=True)
            sync_folder((self._path / name).parent)

    def mark(self, kind: str, label: str) -> None:
        name = f"{kind}.{label}"
        with self._errors("write", name):
            with suppress(FileExistsError):
                (self._path / name).touch(exist_ok=False)
            _change_stamp(self._path / name)
        self._give_to_owner(self._path / name)
        self._is_writable = True

    def unmark(self, kind: str, label: str) -> None:
        name = f"{kind}.{label}"
        with self._errors("delete", name):
            (self._path / name).unlink(missing_ok=True)

    def markers(self, kind: str) -> dict[str, object]:
        found: dict[str, object] = {}
        with self._errors("list"):
            for each in self._list(self._path):
                if each.name.startswith(f"{kind}."):
                    with suppress(FileNotFoundError):
                        found[each.name.removeprefix(f"{kind}.")] = _stamp(each)
        return found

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
            with self._leased(_lock_scope(self._path / LOCK)):
                with self._errors("lock"):
                    for folder in (PACKS, BACKUPS):  # Left by a writer that was killed.
                        for draft in (self._path / folder).glob(f"*{DRAFT}"):
                            draft.unlink(missing_ok=True)
                yield
        finally:
            self._lease = None
            os.close(descriptor)

    @contextmanager
    def _leased(self, scope: str) -> Iterator[None]:
        for label in self.markers(LOCK):
            if label.startswith(f"{scope}."):  # Its holder has died, or it would still have the file lock.
                self.unmark(LOCK, label)
        own = new_label(scope)
        with ExitStack() as stack:
            try:
                self.mark(LOCK, own)
            except TargetFull:  # A prune must still be able to make room.
                text = "%s has no room for a lease, so only a file lock excludes other writers"
                logging.getLogger(WARNINGS).warning(text, self)
            else:
                self._lease = self._path / f"{LOCK}.{own}"
                stack.enter_context(holding(self, LOCK, own, self._renew))
            wait_for_other_writers(self, own)
            yield

    def _renew(self) -> None:
        """Another writer removes an expired lease before it changes anything, so this also fences."""
        if self._lease is not None:
            with self._errors("write", self._lease.name):
                try:
                    _change_stamp(self._lease)
                except FileNotFoundError:
                    raise TargetError(f"the lock on {self} has expired; repeat the command") from None

    @contextmanager
    def _errors(self, action: str, name: str = "") -> Iterator[None]:
        try:
            yield
        except OSError as error:
            problem = f"cannot {action} {self._path / name}: {error.strerror}"
            if error.errno in {errno.ENOSPC, errno.EDQUOT}:
                raise TargetFull(f"{problem}; free some space, or run `raftos backup prune`") from error
            raise TargetError(problem) from error


def _change_stamp(marker: Path) -> None:
    try:
        os.utime(marker)
    except PermissionError:  # Some mounts forbid setting times.
        os.close(os.open(marker, os.O_WRONLY | os.O_TRUNC | getattr(os, "O_NOFOLLOW", 0)))


def _stamp(marker: Path) -> int:
    with suppress(PermissionError):
        marker.open("rb").close()  # Makes a network filesystem fetch the attributes again.
    return marker.stat().st_mtime_ns


def _lock_scope(locked: Path) -> str:
    """An id of the processes that the held lock is known to exclude: those of this kernel and this mount."""
    with suppress(OSError), locked.open("r+b") as file:
        boot_id = read_boot_id()
        try:
            lock_file(file.fileno())
        except BlockingIOError:
            found = os.fstat(file.fileno())
            return hashlib.sha256(f"{boot_id} {found.st_dev} {found.st_ino}".encode()).hexdigest()[:16]
    return os.urandom(8).hex()
