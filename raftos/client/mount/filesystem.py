"""The operations that the kernel calls, with the names and arguments of libfuse's high-level API.

`open` always asks the cluster for the current version, and `flush` (a close) and `fsync` commit: this is
close-to-open consistency. If the kernel's inode has another version's size or pages, `open` fails with
ESTALE, which makes the kernel look the name up again and retry, once.
"""

from __future__ import annotations

import errno
import os
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from hashlib import blake2b
from itertools import count
from pathlib import Path
from posixpath import join, split
from typing import NamedTuple

from raftos.client.mount.inodes import DETACH_TIMEOUT_S, HIDDEN, Inodes
from raftos.client.mount.open_file import Mount, OpenFile
from raftos.client.mount.store import Entry
from raftos.errors import Conflict, InvalidInput, NotFound, RaftosError
from raftos.state.domains.files import (
    MAX_PART_BYTES,
    MODE_BITS,
    Mkdir,
    Move,
    Remove,
    SetAttributes,
    check_path,
)

assert sys.platform == "linux"

FILE_MODE, FOLDER_MODE = 0o644, 0o755
UTIME_NOW, UTIME_OMIT = 2**30 - 1, 2**30 - 2
RENAME_NOREPLACE = 1
MAX_KEPT_BYTES = 64 << 20
"""An open file up to this size is copied locally before it is deleted. A larger one relies on retention."""
MAX_REPORTED = 100_000
OPEN_LOCKS = 64


def failure(number: int) -> OSError:
    return OSError(number, os.strerror(number))


class _Descriptor(NamedTuple):
    file: OpenFile
    is_writable: bool


class FileSystem:
    """Thread-safe. A `name` is a path below the mount point. Methods raise OSError and RaftosError."""

    def __init__(
        self, mount: Mount, root: str, mount_point: Path, caller: Callable[[], int], *, read_only: bool
    ) -> None:
        self._mount, self._store, self._metadata = mount, mount.store, mount.metadata
        self._root, self._mount_point, self._caller = root.rstrip("/"), mount_point, caller
        self._read_only = read_only
        self._inodes = Inodes(mount_point)
        self._numbers = count(1)
        self._descriptors: dict[int, _Descriptor] = {}
        self._folders: dict[int, str] = {}
        self._open_locks = [threading.Lock() for _ in range(OPEN_LOCKS)]
        self._reported: dict[str, Entry] = {}
        """What the kernel was last told about each file."""
        self._retries: dict[int, tuple[str, float]] = {}
        """The threads that got ESTALE from `open`, each with the name and the time."""
        self._owner = {"st_uid": os.getuid(), "st_gid": os.getgid()}
        self.lost = 0
        """How many files stayed unsent without an error to their program."""

    def _path(self, name: str) -> str:
        return (self._root + name).removesuffix("/") or "/"

    def _writable_path(self, name: str) -> str:
        if self._read_only:
            raise failure(errno.EROFS)
        check_path(path := self._path(name))
        return path

    @contextmanager
    def _open_file(self, name: str) -> Iterator[OpenFile | None]:
        """The open file at a name, locked, if there is one."""
        if (file := self._inodes.acquire(name)) is None:
            yield None
            return
        try:
            with file.lock:
                yield file
        finally:
            self._inodes.release(file)

    # Metadata

    def _entry(self, name: str) -> Entry:
        is_detacher = self._inodes.is_detacher(self._caller(), name)
        if not is_detacher:
            self._inodes.wait_detached(name)
        is_hidden = split(name)[1].startswith(HIDDEN)
        if (file := self._inodes.get(name)) is not None:
            if not (is_detacher or is_hidden or file.writers):
                with suppress(RaftosError):
                    self._detach_if_superseded(name, file)
            return file.entry
        with suppress(InvalidInput):
            check_path(path := self._path(name))
            if not is_hidden and (entry := self._metadata.find(path)) is not None:
                return entry
        raise failure(errno.ENOENT)

    def _detach_if_superseded(self, name: str, file: OpenFile) -> None:
        before, listed = file.entry, self._metadata.find(file.path)
        if listed is None or not listed.is_same_version(before):
            current = self._store.find(file.path)
            if (
                file.entry is before
                and not file.writers
                and not (current and current.is_same_version(before))
            ):
                self._inodes.detach(name)

    def getattr(self, name: str | None, fh: int | None = None) -> dict[str, int]:
        if fh in self._descriptors:
            entry, path = self._descriptors[fh].file.entry, self._descriptors[fh].file.path
        else:
            name = self._folders[fh or 0] if name is None else name
            entry, path = self._entry(name), self._path(name)
            if len(self._reported) >= MAX_REPORTED:
                self._reported = {}
            self._reported[name] = entry
        return {
            **self._owner,
            "st_mode": _mode_of(entry),
            "st_ino": int.from_bytes(blake2b(os.fsencode(path), digest_size=7).digest()) + 1,
            "st_nlink": 1,
            "st_size": entry.size_bytes,
            "st_blocks": (entry.size_bytes + 511) // 512,
            **dict.fromkeys(("st_atime", "st_mtime", "st_ctime"), entry.mtime_ns),
        }

    def access(self, name: str, wanted: int) -> None:
        if wanted & os.W_OK and self._read_only:
            raise failure(errno.EROFS)
        if wanted & os.X_OK and not (entry := self._entry(name)).is_folder and not _mode_of(entry) & 0o111:
            raise failure(errno.EACCES)

    def opendir(self, name: str) -> int:
        self._folders[fh := next(self._numbers)] = name
        return fh

    def readdir(self, _name: None, fh: int) -> list[tuple[str, dict[str, int], int]]:
        folder = self._folders[fh]
        entries = dict(self._metadata.listing(self._path(folder), whole=True).entries)
        for name, file in self._inodes.under(folder).items():
            parent, leaf = split(name)
            if parent == folder and file.is_dirty and not leaf.startswith(HIDDEN):
                entries[leaf] = file.entry
        entries |= dict.fromkeys((".", ".."), Entry(True, 0))
        # Programs skip an entry whose inode number is 0.
        return [
            (leaf, {"st_mode": _mode_of(entry), "st_ino": 2**32 - 1}, 0) for leaf, entry in entries.items()
        ]

    def releasedir(self, _name: None, fh: int) -> None:
        del self._folders[fh]

    def readlink(self, name: str) -> str:
        entry = self._store.find(path := self._path(name))
        if entry is None or not entry.is_link:
            self._metadata.update(path, entry)
            raise failure(errno.ESTALE)
        return self._store.read_link(path, entry).decode(errors="surrogateescape")

    def statfs(self, _name: str) -> dict[str, int]:
        """The space of the local buffer, which limits the size of a file."""
        local = os.statvfs(self._mount.buffers.path)
        fields = ("f_bsize", "f_frsize", "f_blocks", "f_bfree", "f_bavail")
        return {field: getattr(local, field) for field in fields} | {"f_namemax": MAX_PART_BYTES}

    def chmod(self, name: str, mode: int) -> None:
        self._set_attributes(name, mode & MODE_BITS, None)

    def chown(self, name: str, _uid: int, _gid: int) -> None:
        """Owners are not stored, but `tar` and `cp -a` must succeed."""

    def utimens(self, name: str, times: tuple[int, int] | None) -> None:
        mtime_ns = UTIME_NOW if times is None else times[1]
        if mtime_ns != UTIME_OMIT:
            self._set_attributes(name, None, time.time_ns() if mtime_ns == UTIME_NOW else mtime_ns)

    def _set_attributes(self, name: str, mode: int | None, mtime_ns: int | None) -> None:
        path = self._writable_path(name)
        with self._open_file(name) as file:
            if file is not None:
                file.set_attributes(mode, mtime_ns)
                return
        if (entry := self._store.find(path)) is None:
            raise failure(errno.ENOENT)
        self._store.submit(SetAttributes(path, entry.version, mode, mtime_ns))
        self._metadata.update(path, entry.with_attributes(mode, mtime_ns))

    # Names

    def mkdir(self, name: str, mode: int) -> None:
        self._store.submit(Mkdir(path := self._writable_path(name)))
        self._store.submit(SetAttributes(path, 0, mode & MODE_BITS, time.time_ns()))
        self._metadata.update(path, Entry(True, 0))

    def symlink(self, name: str, target: str) -> None:
        path = self._writable_path(name)
        with _conflict_as(errno.EEXIST):
            self._store.put_link(path, target.encode(errors="surrogateescape"), time.time_ns())
        self._metadata.update(path, self._store.find(path))

    def link(self, _name: str, _existing: str) -> None:
        raise failure(errno.EPERM)

    def rmdir(self, name: str) -> None:
        path = self._writable_path(name)
        if any(file.is_dirty for file in self._inodes.under(name).values()):
            raise failure(errno.ENOTEMPTY)
        self._metadata.keep_parent(path)
        with _conflict_as(errno.ENOTEMPTY):
            self._store.submit(Remove(path, expect_version=0))
        self._metadata.update(path, None)

    def unlink(self, name: str) -> None:
        path = self._writable_path(name)
        with self._open_file(name) as file:
            if file is None or file.entry.version:
                if file is not None and file.entry.size_bytes <= MAX_KEPT_BYTES:
                    _keep_readable(file)
                self._metadata.keep_parent(path)
                self._store.submit(Remove(path, only_file=True))
            if file is not None:
                file.discard()
                self._inodes.rename(name, None)
        self._metadata.update(path, None)

    def rename(self, name: str, to: str, flags: int) -> None:
        if flags & ~RENAME_NOREPLACE:
            raise failure(errno.EINVAL)
        if self._inodes.is_detacher(self._caller(), to):
            self._inodes.rename(name, to)
            return
        path, target = self._writable_path(name), self._writable_path(to)
        if split(path)[0] != split(target)[0]:
            self._metadata.keep_parent(path)
        if self._entry(name).is_folder:
            self._rename_folder(name, to, replace=not flags)
            return
        with self._open_file(name) as file, self._open_file(to) as replaced:
            if replaced is not None:
                _keep_readable(replaced)
            with _conflict_as(errno.EEXIST) if flags else nullcontext():
                if file is None:
                    self._store.submit(Move(path, target, replace=not flags))
                else:
                    file.move(target, replace=not flags)
            if replaced is not None:
                replaced.discard()
            self._inodes.rename(to, None)
            self._inodes.rename(name, to)
        self._metadata.update(path, None)
        self._metadata.forget(split(target)[0])

    def _rename_folder(self, name: str, to: str, *, replace: bool) -> None:
        with ExitStack() as stack:
            inside = {
                each: stack.enter_context(self._open_file(each)) for each in sorted(self._inodes.under(name))
            }
            if replace and self._store.find(self._path(to)) is not None:
                self.rmdir(to)
            with _conflict_as(errno.EEXIST):
                self._store.submit(Move(self._path(name), self._path(to)))
            for old, file in inside.items():
                self._inodes.rename(old, to + old.removeprefix(name))
                if file is not None:
                    file.follow(self._path(to) + file.path.removeprefix(self._path(name)))
        for fh, folder in list(self._folders.items()):
            if join(folder, "").startswith(join(name, "")):
                self._folders[fh] = to + folder.removeprefix(name)
        self._metadata.clear()

    # Contents

    def create(self, name: str, mode: int, flags: int) -> int:
        file = OpenFile(
            self._mount, self._writable_path(name), Entry(False, time.time_ns(), mode & MODE_BITS)
        )
        try:
            if flags & os.O_EXCL:  # It must exclude other mounts, as for git's lock files.
                with _conflict_as(errno.EEXIST):
                    file.create()
            else:
                file.truncate(0)
        except BaseException:
            file.discard()
            file.close()
            raise
        self._inodes.acquire(name, file)
        return self._describe(file, is_writable=True)

    def open(self, name: str, flags: int) -> int:
        is_writable = flags & os.O_ACCMODE != os.O_RDONLY or bool(flags & os.O_TRUNC)
        if is_writable:
            self._writable_path(name)
        with self._open_locks[hash(name) % OPEN_LOCKS]:
            file = self._acquire(name)
            fh = self._describe(file, is_writable=is_writable)
        try:
            if flags & os.O_TRUNC:
                self.truncate(None, 0, fh)
        except BaseException:
            self.release(None, fh)
            raise
        return fh

    def _acquire(self, name: str) -> OpenFile:
        """The current version as an open file, if the kernel's inode is that version's. Raises ESTALE."""
        path, caller = self._path(name), self._caller()
        retried, at_s = self._retries.pop(caller, ("", 0.0))
        is_retry = retried == name and time.monotonic() - at_s < DETACH_TIMEOUT_S
        if (file := self._inodes.acquire(name)) is not None:
            try:
                with file.lock:
                    if self._is_usable(name, file, is_retry=is_retry):
                        self._inodes.acquire(name)
                        return file
            finally:
                self._inodes.release(file)
            self._inodes.detach(name).wait(DETACH_TIMEOUT_S)
        else:
            reported = self._reported.get(name)
            # On a retry, the kernel has just been told of a version that was current during this call.
            is_known = is_retry and reported is not None and bool(reported.sha256 or reported.content)
            entry = reported if is_known else self._store.find(path)
            if (
                entry
                and not (entry.is_folder or entry.is_link)
                and (is_retry or _looks_the_same(entry, reported))
            ):
                new = OpenFile(self._mount, path, entry)
                self._inodes.acquire(name, new)
                return new
            self._metadata.update(path, entry)
        self._retries[caller] = (name, time.monotonic())
        raise failure(errno.ESTALE)

    def _is_usable(self, name: str, file: OpenFile, *, is_retry: bool) -> bool:
        """Whether a new descriptor may share an open file."""
        if split(name)[1].startswith(HIDDEN) or is_retry or (file.is_dirty and not file.is_outdated):
            return True
        current = self._store.find(file.path)
        if current is not None and current.is_same_version(file.entry) and not file.is_outdated:
            return True
        self._metadata.update(file.path, current)
        return False

    def _describe(self, file: OpenFile, *, is_writable: bool) -> int:
        with file.lock:
            file.writers += is_writable
        self._descriptors[fh := next(self._numbers)] = _Descriptor(file, is_writable)
        return fh

    def read(self, _name: None, size_bytes: int, at: int, fh: int) -> bytes:
        with (file := self._descriptors[fh].file).lock:
            try:
                return file.read(at, size_bytes)
            except NotFound as error:
                raise failure(errno.ESTALE) from error

    def write(self, _name: None, data: bytes, at: int, fh: int) -> int:
        with (file := self._descriptors[fh].file).lock:
            return file.write(data, at)

    def truncate(self, name: str | None, size_bytes: int, fh: int | None = None) -> None:
        if fh is not None:
            with (file := self._descriptors[fh].file).lock:
                file.truncate(size_bytes)
            return
        assert name is not None
        fh = self.open(name, os.O_WRONLY)
        try:
            self.truncate(None, size_bytes, fh)
            self.fsync(None, 0, fh)
        finally:
            self.release(None, fh)

    def fsync(self, _name: None, _data_only: int, fh: int) -> None:
        with (file := self._descriptors[fh].file).lock:
            file.commit()

    def flush(self, _name: None, fh: int) -> None:
        file, is_writable = self._descriptors[fh]
        if is_writable and file.is_dirty and (file.entry.size_bytes or not self._has_duplicate(file)):
            self.fsync(None, 0, fh)

    def _has_duplicate(self, file: OpenFile) -> bool:
        """Whether the caller still has the file open. A shell closes it once before writing to `> FILE`."""
        local = f"{self._mount_point}{file.path.removeprefix(self._root)}"
        with suppress(OSError):
            for link in Path(f"/proc/{self._caller()}/fd").iterdir():
                with suppress(OSError):
                    if str(link.readlink()) == local:
                        return True
        return False

    def release(self, _name: None, fh: int) -> None:
        file, is_writable = self._descriptors.pop(fh)
        try:
            with file.lock:
                file.writers -= is_writable
                if is_writable and not file.writers and file.is_dirty:
                    self._commit_last(file)
        finally:
            self._inodes.release(file)

    def _commit_last(self, file: OpenFile) -> None:
        """Store what was written after the last close, such as through a memory map."""
        if not file.has_failed:
            try:
                file.commit()
            except (OSError, RaftosError):
                self.lost += file.is_dirty
        if file.is_dirty:
            self._mount.warn(f"{file.path!r} was not stored; its contents stay in {self._mount.buffers.path}")

    def close(self) -> None:
        """Call it after the unmount. Files that are still being written stay unsent."""
        for file in {each.file for each in self._descriptors.values()}:
            self.lost += file.is_dirty
            file.close()


def _mode_of(entry: Entry) -> int:
    if entry.is_link:
        return stat.S_IFLNK | 0o777
    kind, default = (stat.S_IFDIR, FOLDER_MODE) if entry.is_folder else (stat.S_IFREG, FILE_MODE)
    return kind | (default if entry.mode is None else entry.mode)


def _looks_the_same(entry: Entry, reported: Entry | None) -> bool:
    return reported is not None and reported._replace(content=0) == entry._replace(content=0)


def _keep_readable(file: OpenFile) -> None:
    with suppress(NotFound, Conflict):  # Its version is already gone.
        file.copy_locally()


@contextmanager
def _conflict_as(number: int) -> Iterator[None]:
    try:
        yield
    except Conflict as error:
        raise failure(number) from error
