"""Follows a local tree on Linux, with one watch for each directory that is neither excluded nor a link."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path

from inotify_simple import INotify, flags

from raftos.client.files.dir_sync.disks import mounts_around
from raftos.client.files.dir_sync.types import LocalEvent
from raftos.client.files.excludes import Excludes

_MODIFIED = flags.MODIFY | flags.ATTRIB | flags.CLOSE_WRITE
"""A write through a memory map has no event before the file is closed."""
_APPEARED = flags.CREATE | flags.MOVED_TO
_MASK = (
    _MODIFIED
    | _APPEARED
    | flags.MOVED_FROM
    | flags.DELETE
    | flags.ONLYDIR
    | flags.DONT_FOLLOW
    | flags.EXCL_UNLINK
)
_UNLISTABLE = frozenset({errno.EACCES, errno.ENAMETOOLONG, errno.ENOENT, errno.ENOTDIR})
"""A sync cannot list such a directory either, and reports it."""


class InotifyTree:
    """The methods block, and raise OSError if some edits would have no event."""

    def __init__(self, directory: Path, excludes: Excludes) -> None:
        self._directory = directory
        self._excludes = excludes
        self._mounts: set[Path] | None = None
        """As at the last walk, or None if the tree must be walked. A new mount has no event."""
        self._names: dict[int, set[str]] = {}
        """The names of each watched directory. A bind mount gives it several."""
        self._watches: dict[str, int] = {}
        """The reverse of `_names`."""
        self._incomplete: set[str] = set()
        """The directories with a subdirectory that could not be watched, as without mode `x`."""
        try:
            self._inotify = INotify()
        except OSError as error:
            raise OSError(error.errno, f"{error.strerror}; raise fs.inotify.max_user_instances") from error

    def close(self) -> None:
        self._inotify.close()

    def read(self, timeout_ms: int, group_ms: int) -> list[LocalEvent]:
        """Wait for events. One for the root means that others may have been lost, as at the start."""
        mounts = mounts_around(self._directory)
        if mounts != self._mounts:
            self._mounts = mounts
            self._add_tree("")
            return [LocalEvent("", is_modified=False)]
        events: set[LocalEvent] = set()
        for watch, mask, _, base in self._inotify.read(timeout_ms, group_ms):
            if mask & (flags.Q_OVERFLOW | flags.UNMOUNT):
                self._mounts = None
            elif mask & flags.IGNORED:
                for name in self._names.pop(watch, ()):
                    del self._watches[name]
            elif base:
                names = [f"{parent}/{base}" for parent in self._names.get(watch, ())]
                events.update(filter(None, (self._handle(name, mask) for name in names)))
        return list(events)

    def _handle(self, name: str, mask: int) -> LocalEvent | None:
        is_folder = bool(mask & flags.ISDIR)
        if self._excludes.match(name, is_folder=is_folder):
            return None
        if is_folder and mask & flags.MOVED_FROM:
            for each in [each for each in self._watches if f"{each}/".startswith(f"{name}/")]:
                self._forget(each)
        elif is_folder and (mask & _APPEARED or (mask & flags.ATTRIB and not self._is_complete(name))):
            self._add_tree(name)  # After ATTRIB, it may have become readable.
            return LocalEvent(name, is_modified=False)
        return LocalEvent(name, is_modified=bool(mask & _MODIFIED))

    def _is_complete(self, name: str) -> bool:
        return name in self._watches and name not in self._incomplete

    def _add_tree(self, top: str) -> None:
        """Watch each directory before listing it, so that no new one is missed."""
        pending = [top]
        while pending:
            name = pending.pop()
            if not self._add(name):
                continue
            with suppress(OSError), os.scandir(self._directory / name[1:]) as entries:
                folders = [f"{name}/{each.name}" for each in entries if each.is_dir(follow_symlinks=False)]
                pending += [each for each in folders if not self._excludes.match(each, is_folder=True)]

    def _add(self, name: str) -> bool:
        try:
            watch = self._inotify.add_watch(self._directory / name[1:], _MASK)
        except OSError as error:
            if error.errno == errno.ENOSPC:
                raise OSError(
                    error.errno, "too many directories; raise fs.inotify.max_user_watches"
                ) from None
            if not name or error.errno not in _UNLISTABLE:
                raise
            if error.errno == errno.EACCES:
                self._incomplete.add(name.rpartition("/")[0])
            return False
        self._incomplete.discard(name)
        if self._watches.get(name, watch) != watch:
            self._forget(name)
        self._watches[name] = watch
        self._names.setdefault(watch, set()).add(name)
        return True

    def _forget(self, name: str) -> None:
        watch = self._watches.pop(name)
        self._names[watch].remove(name)
        if not self._names[watch]:
            del self._names[watch]
            with suppress(OSError):  # The directory has been deleted.
                self._inotify.rm_watch(watch)
