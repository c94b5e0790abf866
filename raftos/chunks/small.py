"""Stores chunks under 64 KiB as rows of SQLite files, so that thousands share one fsync.

    small/N/chunks.sqlite3            files of bounded size; a chunk may be in any of them
    small/damaged-T/chunks.sqlite3    a damaged file, never written again

Writes that arrive while the disk is busy share the next transaction. The intact chunks of a damaged file stay
readable in place, and `maintain` copies them once there is space. Only `discard_damaged` deletes it.
"""

from __future__ import annotations

import shutil
import sqlite3
import threading
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple, TypeVar

import structlog

from raftos.chunks.content import Content, Damaged, Missing
from raftos.chunks.salvage import DamagedFile
from raftos.chunks.small_file import Row, SmallFile, create, row_of
from raftos.common.durable import make_folder, sync_folder

FILES_PER_DISK = 32
MIN_FILE_BYTES = 4 * 1024**2
MAX_FILE_BYTES = 2 * 1024**3
"""Limits one SQLite file. Smaller files are salvaged faster and in less space, but slow down lookups."""
MOVED_ROWS = 128
ROW_OVERHEAD_BYTES = 100
DAMAGED_PREFIX = "damaged-"

Value = TypeVar("Value")

_log = structlog.get_logger(__name__)


class _Change(NamedTuple):
    rows: Sequence[Row]
    removed: Sequence[bytes]
    done: Future[None]


class Small:
    """The small chunks of one disk. Methods may be called on any thread, and block or return a future."""

    def __init__(self, folder: Path, capacity_bytes: int) -> None:
        self._folder = folder
        self.file_bytes = min(max(capacity_bytes // FILES_PER_DISK, MIN_FILE_BYTES), MAX_FILE_BYTES)
        make_folder(folder)
        self._thread = ThreadPoolExecutor(1, "small-chunks")
        self._lock = threading.Lock()
        self._waiting: list[_Change] = []
        self._reading = threading.Lock()
        """Guards lookups, and changes to `_files` and `_damaged`. Only `_thread` changes those."""
        self._files: list[SmallFile] = []
        self._unlinked: frozenset[SmallFile] = frozenset()
        """Files that were deleted from outside. Their chunks are readable, but durable only once copied."""
        self._damaged = [DamagedFile(each) for each in folder.glob(f"{DAMAGED_PREFIX}*")]
        self._last_number = max(self._numbers(), default=0)
        """Paths are not reused: a `check` of a file that was set aside would open the new file's log."""
        for number in self._numbers():
            try:
                self._files.insert(0, SmallFile(folder / str(number)))
            except Damaged as error:
                self._set_aside(folder / str(number), error)

    @property
    def damaged_files(self) -> list[Path]:
        return [each.folder for each in self._damaged]

    def keep(self, chunks: Iterable[tuple[bytes, Content]]) -> Future[None]:
        """Store chunks durably, all or none. Fails with sqlite3.Error, OSError."""
        return self._change([row_of(name, content) for name, content in chunks], ())

    def remove(self, names: Iterable[bytes]) -> Future[None]:
        return self._change((), list(names))

    def has(self, names: Collection[bytes]) -> set[bytes]:
        """The subset of these chunks that is durably stored."""

        def in_file(file: SmallFile, found: set[bytes]) -> None:
            if file in self._unlinked:
                return
            with suppress(sqlite3.Error):  # Treat a disk error as missing chunks.
                found.update(name for name in names if name not in found and file.has(name))

        return self._search(in_file, lambda file: filter(file.chunks.__contains__, names))

    def names(self, part: int) -> list[bytes]:
        """The chunk names whose first byte is `part`."""
        return list(
            self._search(
                lambda file, found: found.update(file.names(part, part)),
                lambda file: (name for name in file.chunks if name[0] == part),
            )
        )

    def any_name(self) -> bytes | None:
        found = self._search(
            lambda file, found: found.update(file.names(0, 255, 1)), lambda file: islice(file.chunks, 1)
        )
        return next(iter(found), None)

    def peek(self, name: bytes) -> Content | None:
        """A chunk's verified content; None if the lock is busy or on an error, which `read` raises."""
        if not self._reading.acquire(blocking=False):
            return None
        try:
            files: list[SmallFile | DamagedFile] = [*self._files, *self._damaged]
            return next((content for file in files if (content := file.read(name))), None)
        except (sqlite3.Error, Damaged):
            return None
        finally:
            self._reading.release()

    def read(self, name: bytes) -> Content:
        """Read and verify a chunk. Raises Missing or Damaged; a damaged replica is set aside."""

        def in_file(file: SmallFile, found: set[bytes]) -> None:
            if not found and (content := file.read(name)) is not None:
                found.add(bytes(content))

        damaged_before = len(self._damaged)
        try:
            found = self._search(in_file, lambda file: map(bytes, filter(None, [file.read(name)])))
        except sqlite3.Error as error:
            raise Damaged(f"chunk {name.hex()} cannot be read from this disk: {error}") from error
        if found:
            return found.pop()
        if len(self._damaged) > damaged_before:
            raise Damaged(f"the copy of chunk {name.hex()} on this disk is damaged")
        raise Missing(f"chunk {name.hex()} is not on this disk")

    def check(self, is_stopping: Callable[[], bool] = lambda: False) -> None:
        """Look for damage that hides chunks from lookups. Reads every file.

        Raises sqlite3.Error for a file that cannot be read, after it has checked the others.
        """
        failure: sqlite3.Error | None = None
        for file in list(self._files):
            if is_stopping():
                return
            try:
                file.check()
            except Damaged as error:
                self._thread.submit(self._retire, file, error).result()
            except sqlite3.Error as error:
                with self._reading:
                    # Otherwise another thread has just set it aside, or found it deleted.
                    if file in self._files and file not in self._unlinked:
                        failure = error
        if failure is not None:
            raise failure

    def detect_removal(self) -> bool:
        """Return whether a file was deleted from outside since the last call. Raises OSError."""
        with self._reading:
            known = self._unlinked
            self._unlinked = frozenset(file for file in self._files if not file.exists())
            return not known.issuperset(self._unlinked)

    @property
    def needs_maintenance(self) -> bool:
        return bool(self._damaged) or any(map(self._needs_moving, self._files))

    def maintain(self, free_bytes: int) -> bool:
        """Copy a batch of chunks out of a damaged, deleted or oversized file, using at most `free_bytes`.

        Returns whether to call this again. Raises sqlite3.Error, OSError.
        """
        return self._thread.submit(lambda: self._salvage(free_bytes) or self._split(free_bytes)).result()

    def discard_damaged(self, folders: Collection[Path]) -> None:
        """Delete these damaged files, except those that still have chunks to copy. Raises OSError."""

        def discard() -> None:
            for file in [each for each in self._damaged if each.folder in folders and not each.chunks]:
                shutil.rmtree(file.folder)
                with self._reading:
                    self._damaged.remove(file)
                    file.close()

        self._thread.submit(discard).result()

    def close(self) -> None:
        """Flush the pending writes, then close the files."""
        self._thread.shutdown()
        with self._reading:
            for file in self._files:
                file.close()
            for damaged in self._damaged:
                damaged.close()

    def _search(
        self,
        in_file: Callable[[SmallFile, set[Value]], None],
        in_damaged: Callable[[DamagedFile], Iterable[Value]],
    ) -> set[Value]:
        """Collect results from all SQLite files, and start again if a file turns out to be damaged."""
        while True:
            with self._reading:
                found = {value for each in self._damaged for value in in_damaged(each)}
                try:
                    for file in self._files:
                        in_file(file, found)
                except Damaged as error:
                    retired = self._thread.submit(self._retire, file, error)
                else:
                    return found
            retired.result()

    def _change(self, rows: Sequence[Row], removed: Sequence[bytes]) -> Future[None]:
        change = _Change(rows, removed, Future())
        with self._lock:
            self._waiting.append(change)
            if len(self._waiting) == 1:
                self._thread.submit(self._write)
        return change.done

    # The methods below run on the writer thread.

    def _write(self) -> None:
        with self._lock:
            changes, self._waiting = self._waiting, []
        try:
            self._delete([name for change in changes for name in change.removed])
            self._put([row for change in changes for row in change.rows])
        except Exception as error:  # noqa: BLE001 - raised to the callers
            for change in changes:
                change.done.set_exception(error)
        else:
            for change in changes:
                change.done.set_result(None)

    def _put(self, rows: Sequence[Row]) -> None:
        while rows:
            with_space = (each for each in self._files if each.size_bytes < self.file_bytes)
            file = next(filter(SmallFile.exists, with_space), None)
            is_new = file is None
            file = file or self._add_file()
            try:
                file.put(rows)
                if file.size_bytes >= self.file_bytes:
                    file.shrink()
            except Damaged as error:
                self._retire(file, error)
                if is_new:
                    raise
            else:
                return

    def _delete(self, names: Sequence[bytes]) -> None:
        for file in list(self._files) if names else ():
            try:
                file.delete(names)
            except Damaged as error:
                self._retire(file, error)
        self._forget(names)

    def _forget(self, names: Collection[bytes]) -> None:
        for file in self._damaged:
            with self._reading:
                for name in names:
                    file.forget(name)

    def _numbers(self) -> list[int]:
        return sorted(int(entry.name) for entry in self._folder.iterdir() if entry.name.isdecimal())

    def _add_file(self) -> SmallFile:
        number = max([self._last_number, *self._numbers()]) + 1
        folder = self._folder / str(number)
        create(folder)
        self._last_number = number
        file = SmallFile(folder)
        with self._reading:
            self._files.insert(0, file)
        return file

    def _retire(self, file: SmallFile, error: Damaged) -> None:
        with self._reading:
            if file in self._files:
                self._files.remove(file)
                file.close()
                if file not in self._unlinked:
                    self._set_aside(file.folder, error)

    def _set_aside(self, folder: Path, error: Damaged) -> None:
        with suppress(OSError):  # If the damaged file cannot be renamed, it is read at its old path.
            folder = folder.rename(self._folder / f"{DAMAGED_PREFIX}{time.time_ns()}")
            sync_folder(self._folder)
        _log.error("a file of small chunks is damaged", folder=str(folder), reason=error.message)
        self._damaged.append(DamagedFile(folder))

    def _salvage(self, free_bytes: int) -> bool:
        for file in self._damaged:
            with self._reading:
                names = list(islice(file.chunks, MOVED_ROWS))
                contents = [(name, file.read(name)) for name in names if not self._has_good_copy(name)]
                # Require space for all chunks of the damaged file, since it can be deleted only after a full
                # copy. Doubled because SQLite pages can be half empty.
                needed_bytes = 2 * (file.stored_bytes + ROW_OVERHEAD_BYTES * len(file.chunks))
            if not names or (contents and needed_bytes > free_bytes):
                continue
            self._put([row_of(name, content) for name, content in contents if content])
            self._forget(names)
            return True
        return False

    def _has_good_copy(self, name: bytes) -> bool:
        with suppress(Damaged):
            return any(file.read(name) for file in self._files)
        return False

    def _needs_moving(self, file: SmallFile) -> bool:
        """Whether a file was deleted from outside, or is an old release's oversized one."""
        return file in self._unlinked or file.size_bytes > 2 * self.file_bytes

    def _split(self, free_bytes: int) -> bool:
        """Move a batch of chunks out of a deleted or oversized file; return whether to call again."""
        file = next(filter(self._needs_moving, self._files), None)
        if file is None:
            return False
        size_bytes = file.size_bytes
        try:
            with self._reading:
                contents = {name: file.read(name) for name in file.names(0, 255, MOVED_ROWS)}
                if not contents and file in self._unlinked:
                    self._files.remove(file)
                    file.close()
                    return True
            rows = [row_of(name, content) for name, content in contents.items() if content]
            if 2 * sum(len(row[2]) for row in rows) > free_bytes:
                return False
            self._put(rows)
            # Wait for any lookup in progress: it may have missed the new copies, and still need the old rows.
            with self._reading:
                pass
            file.delete(row[0] for row in rows)
            file.shrink()
        except Damaged as error:
            self._retire(file, error)
            return True
        return bool(rows) or file.size_bytes < size_bytes
