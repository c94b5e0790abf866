"""The cold tier: large chunks on a second disk, which may be unmounted, full or failing at any time.

Each member has a directory `raftos-cold-ID` in `cold_dir`, laid out like the hot one. Methods block and may
run on any thread. Attributes never touch the disk, so the event loop can read them.
"""

from __future__ import annotations

import errno
import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftos.chunks.buffers import Buffers
from raftos.chunks.cold_owner import PREFIX, ColdOwner, owner_of, record_owner, siblings_of
from raftos.chunks.content import CHUNK_BYTES, Content, Damaged, Full, Missing
from raftos.chunks.large import PACKED, Large, names_in
from raftos.chunks.space import space_of
from raftos.common.cold_record import RECORD_FILE, ColdRecord, load_record
from raftos.common.durable import sync_folder, write_json
from raftos.errors import StartupError

Protect = Callable[[Path], None]
"""Encrypts or unlocks a directory before it is used. Raises StartupError, OSError."""


def has_new_disk(hot_folder: Path, cold_dir: str | None) -> bool:
    """Whether the hot or the cold disk has never been used. One that merely holds no chunk is not new."""
    if not (hot_folder / "chunks").exists():
        return True
    record = load_record(hot_folder)
    with suppress(OSError):  # The cold disk is offline, and may return with its chunks.
        return record is not None and not any(record.locate(cold_dir).iterdir())
    return False


class ColdTier:
    """Without `cold_dir`, a recorded tier stays readable until it has been drained."""

    def __init__(
        self, hot_folder: Path, cold_dir: str | None, owner: ColdOwner, protect: Protect | None = None
    ) -> None:
        self._owner = owner
        self._hot_folder = hot_folder
        self._protect = protect
        self._record = load_record(hot_folder)
        self._large: Large | None = None
        self._attaching = threading.Lock()
        self._counting = threading.Lock()
        self._sizes: dict[int, int] = {}
        self.directory = (self._record or ColdRecord(PREFIX + secrets.token_hex(8))).locate(cold_dir)
        self.aside = self.directory / "damaged"
        self.is_draining = not cold_dir
        self.damaged: set[bytes] = set()
        self.free_bytes = 0
        self._was_rejected = False
        """Whether the last write found no space. The free space does not show a quota."""
        self.problem = ""
        """Why the tier cannot take chunks; empty if it can."""
        self.refresh()

    @property
    def is_in_use(self) -> bool:
        return self._record is not None or not self.is_draining

    @property
    def is_online(self) -> bool:
        return self._large is not None

    @property
    def has_room(self) -> bool:
        return self.free_bytes >= CHUNK_BYTES and not self._was_rejected

    @property
    def hides_chunks(self) -> bool:
        """Whether it may have chunks that cannot be reached now."""
        return self._record is not None and self._large is None

    @property
    def capacity_bytes(self) -> int:
        """The capacity that the cold tier adds to the member; unchanged while its disk is unmounted."""
        return self._record.capacity_bytes if self._record and not self.is_draining else 0

    @property
    def size_bytes(self) -> int:
        with self._counting:
            return sum(self._sizes.values())

    def refresh(self) -> None:
        """Notice that the disk went away, came back or filled up."""
        with self._attaching:
            if self.is_in_use:
                self._refresh()

    def _refresh(self) -> None:
        try:
            if self._large is None or not self._large.is_present():
                self._large = None
                self._attach()
            space = space_of(self.directory)
        except (OSError, ValueError, StartupError) as error:
            self._large = None
            self.free_bytes = 0
            self.damaged.clear()
            self.problem = f"the cold tier is offline: {error}"
            return
        self.free_bytes = max(0, space.available_bytes - space.floor_bytes)
        is_full = self.free_bytes < CHUNK_BYTES and not self.is_draining
        self.problem = self._full_message() if is_full else ""

    def detect_removal(self) -> bool:
        """Return whether a directory of chunks was removed since the last call."""
        with suppress(OSError):  # `refresh` reports a disk that is offline.
            if self._online().detect_removal():
                with self._counting:
                    self._sizes.clear()
                return True
        return False

    def _full_message(self) -> str:
        message = f"the cold disk at {self.directory.parent} is full; enlarge it"
        with suppress(OSError):
            if others := ", ".join(each.name for each in siblings_of(self.directory)):
                return f"{message}, or delete those of its other directories that no member uses: {others}"
        return message

    def _adopt(self, is_own: Callable[[ColdOwner | None], bool]) -> bool:
        """Rename a matching directory to this member's, which is missing or empty. Raises OSError."""
        for other in siblings_of(self.directory):
            if is_own(owner_of(other)):
                with suppress(StartupError):  # It is not encrypted like the hot disk.
                    if self._protect is not None:
                        self._protect(other)
                    other.replace(self.directory)
                    return True
        return False

    def _attach(self) -> None:
        if self._record is None:
            if not self.directory.parent.is_dir():
                raise StartupError(f"cold_dir {self.directory.parent} is not a directory; mount or create it")
            self.directory.mkdir(0o700, exist_ok=True)
        # A start without the hot disk has renamed the directory, if the member kept its id.
        elif not self.directory.is_dir() and not self._adopt(lambda owner: owner == self._owner):
            raise StartupError(
                f"{self.directory} is missing; mount its disk, or create that directory on a replacement"
            )
        if self._protect is not None:
            self._protect(self.directory)
        if self._record is None and not any(self.directory.iterdir()):
            self._adopt(self._owner.succeeds)
        record_owner(self.directory, self._owner)
        self.aside.mkdir(0o700, exist_ok=True)
        large = Large(self.directory, self.aside, Buffers(1))
        sync_folder(self.directory.parent)
        is_separate = self.directory.stat().st_dev != self._hot_folder.stat().st_dev
        record = ColdRecord(
            str(self.directory), space_of(self.directory).capacity_bytes if is_separate else 0
        )
        if record != self._record:
            write_json(self._hot_folder / RECORD_FILE, record)
        self.damaged = names_in(self.aside)
        with self._counting:
            self._sizes.clear()
        self._record = record
        self._large = large

    def retire(self) -> None:
        """Forget the tier if it is empty. Raises OSError."""
        large = self._online()
        if not self.damaged and not large.any_name() and large.is_present():
            with self._attaching:
                (self._hot_folder / RECORD_FILE).unlink()
                self._record = self._large = None

    def keep(self, name: bytes, buffer: memoryview, size_bytes: int) -> None:
        """Store a verified chunk durably. Raises Full, OSError."""
        space = space_of(self.directory)
        if space.available_bytes - space.floor_bytes < size_bytes:
            raise Full(self._full_message())
        try:
            with self._counted(name) as large:
                large.keep(name, buffer, size_bytes)
        except OSError as error:
            self._was_rejected = error.errno in {errno.ENOSPC, errno.EDQUOT}
            raise
        self._was_rejected = False

    def has(self, name: bytes) -> bool:
        with suppress(OSError):
            return self._online().has(name)
        return False

    def read(self, name: bytes, buffer: memoryview) -> Content:
        """Raises Missing, Damaged, and OSError if the chunk may be on a disk that is offline."""
        if self._record is None:
            raise Missing(f"chunk {name.hex()} is not on this disk")
        try:
            return self._online().read(name, buffer)
        except Damaged:
            self.damaged.add(name)
            with self._counting:
                self._sizes.pop(name[0], None)
            raise

    def remove(self, name: bytes) -> None:
        """Raises OSError."""
        with self._counted(name) as large:
            large.remove(name)

    def forget_damaged(self, name: bytes) -> None:
        if name in self.damaged:
            self.damaged.discard(name)
            for suffix in ("", PACKED):
                with suppress(OSError):
                    (self.aside / f"{name.hex()}{suffix}").unlink()

    def names(self, part: int) -> list[bytes]:
        with suppress(OSError):
            return self._online().names(part)
        return []

    def uncounted_parts(self) -> list[int]:
        return [part for part in range(256) if part not in self._sizes]

    def count(self, part: int) -> None:
        """Measure the chunks that begin with this byte; later changes adjust the sum. Raises OSError."""
        size_bytes = sum(each.size_bytes for each in self._online().files(part))
        with self._counting:
            self._sizes[part] = size_bytes

    @contextmanager
    def _counted(self, name: bytes) -> Iterator[Large]:
        large = self._online()
        before = large.size_of(name)
        yield large
        change = large.size_of(name) - before
        with self._counting:
            if name[0] in self._sizes:
                self._sizes[name[0]] += change

    def _online(self) -> Large:
        if (large := self._large) is None:
            raise OSError(errno.ENODEV, "the cold tier is offline")
        return large
