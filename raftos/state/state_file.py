"""Syncs, copies and inspects the state's file, on other threads than the one that applies entries.

The file may be replaced at any moment. An operation then starts again on the new one.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from raftos.common.durable import sync_folder
from raftos.common.system import write_range
from raftos.state import snapshot, storage
from raftos.state.db_files import Place
from raftos.state.snapshot import Copied
from raftos.state.storage import CannotApply
from raftos.state.view import LongReads

Seen = TypeVar("Seen")


class CannotWrite(CannotApply):
    """The disk rejected a write, usually because it is full."""


class StateFile:
    def __init__(self, place: Place) -> None:
        self._place = place
        self.long_reads = LongReads()
        self.sync_trouble = ""
        self._synced_folder_of: Path | None = None
        self._copy_lock = threading.Lock()
        self._disk_lock = threading.Lock()
        """Serializes fsyncs: one that overlaps a failing fsync could report success for lost data."""

    def checkpoint(self, *, restart: bool = False, truncate: bool = False) -> int:
        """Move the WAL into the database file with `storage.checkpoint`. Raises CannotApply."""
        with self._disk_lock:
            path = self._place.path
            # After a failed fsync the WAL may be incomplete on disk, so a power failure during a checkpoint
            # could corrupt the database.
            self._raise_if_sync_failed()
            try:
                return storage.checkpoint(path, restart=restart, truncate=truncate)
            except (sqlite3.Error, OSError) as error:
                if path != self._place.path:
                    # The database file was replaced during the checkpoint, so the error no longer matters.
                    return 0
                self.note_error(error)
                raise CannotWrite(f"cannot write the state to disk: {error}; free some space") from error

    def write_range(self, path: Path, descriptor: int, offset: int, size_bytes: int) -> None:
        """Write a range of the state file `path` or its WAL, and wait for it. Raises CannotApply.

        Waiting takes a write error away from the next sync, so such an error counts as a failed sync.
        """
        with self._disk_lock:
            self._raise_if_sync_failed()
            try:
                write_range(descriptor, offset, size_bytes)
            except OSError as error:
                if path == self._place.path:
                    self.sync_trouble = f"cannot sync the state: {error}; check the disk and start again"
                    raise CannotApply(self.sync_trouble) from error

    def copy_to(self, path: Path, *, pinned: bool = False, pace: Callable[[], None] | None = None) -> Copied:
        """Write a consistent copy of the state to `path`. `apply` may run meanwhile.

        Returns the position recorded in the copy. Raises CannotApply, and leaves no file, on a disk error.
        Copies are made one at a time, and nothing else may use `path`. A file named `COPY_NAME` in the
        state's directory is removed when the state is opened.
        """
        with self._copy_lock, self.long_reads.running():
            while True:
                source = self._place.path
                try:
                    return snapshot.copy_state(source, path, pinned=pinned, pace=pace)
                except (sqlite3.Error, OSError) as error:
                    if source != self._place.path:
                        continue
                    if storage.is_damage(error):
                        self._place.note_damage(source, error)
                        raise CannotApply(f"cannot copy the state, which is damaged: {error}") from error
                    raise CannotWrite(f"cannot copy the state: {error}; free some space") from error

    def sync(self, saved_index: Callable[[], int]) -> int:
        """Sync the saved state to disk, and return the log index that is now durable.

        Raises CannotApply. After one failed sync, it and `checkpoint` always raise: see `sync_trouble`.
        """
        with self._disk_lock:
            while True:
                self._raise_if_sync_failed()
                path = self._place.path
                index = saved_index()
                try:
                    storage.sync_log(path)
                    if self._synced_folder_of != path:
                        sync_folder(path.parent)
                        sync_folder(path.parent.parent)
                        self._synced_folder_of = path
                except OSError as error:
                    if self._place.path == path:
                        self._note_lost_sync(error)
                        raise CannotApply(f"cannot sync the state: {error}; check the disk") from error
                else:
                    if self._place.path == path:
                        return index

    def inspect(self, inspect: Callable[[Path], Seen]) -> Seen:
        """Call `inspect` with the current state file, and retry if the file was replaced meanwhile."""
        while True:
            path = self._place.path
            try:
                with self.long_reads.running():
                    result = inspect(path)
            except sqlite3.Error:
                if path == self._place.path:
                    raise
            else:
                if path == self._place.path:
                    return result

    def note_error(self, error: BaseException) -> None:
        """Record corruption or a failed sync, if `error` shows either."""
        if storage.is_damage(error):
            self._place.note_damage(self._place.path, error)
        self._note_lost_sync(error)

    def _note_lost_sync(self, error: BaseException) -> None:
        if storage.is_lost_sync(error):
            self.sync_trouble = f"cannot sync the state: {error}; check the disk and start again"

    def _raise_if_sync_failed(self) -> None:
        if self.sync_trouble:
            raise CannotApply(self.sync_trouble)
