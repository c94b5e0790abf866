"""`flock` and `fcntl` locks. The mount arbitrates between local programs, and the cluster between mounts.

The cluster has the union of the local ranges in each file. Taking a lock refreshes the file and all names,
and releasing one commits the file. Once another mount has taken an expired lock, all writes fail until every
lock is released.
"""

from __future__ import annotations

import asyncio
import errno
import os
import random
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from msgspec.structs import replace

from raftos.common.backoff import backoff
from raftos.errors import Denied, RaftosError
from raftos.mount.kernel import Call, failure
from raftos.mount.open_file import ATTEMPTS, Mount, OpenFile
from raftos.state.domains.inodes import LOCK_TTL_MS, LOCKS_LOST, InodeLock, LockedRange, LockInode, LocksLost

FLOCK = -1
LAST_BYTE = 2**63 - 1
RENEW_S = LOCK_TTL_MS / 5000
MIN_POLL_S = 0.01
MAX_POLL_S = 0.3
SHARED_MEMORY = "-shm"
"""The suffix of SQLite's WAL index, which only programs on one mount can share."""
IN_USE_BYTE = 128
"""Every SQLite process locks this byte of the WAL index first, and until it closes the database."""

Ranges = tuple[LockedRange, ...]


class Held(NamedTuple):
    """A local lock. `owner` is the kernel's id of a process or an open file, and 0 for another mount."""

    span: LockedRange
    owner: int = 0
    handle: int = 0
    pid: int = 0


def without(locks: Iterable[Held], cleared: Held) -> list[Held]:
    """The locks that remain when an owner unlocks a range."""
    left = []
    for each in locks:
        if each.owner != cleared.owner:
            left.append(each)
            continue
        before = replace(each.span, end=min(each.span.end, cleared.span.start - 1))
        after = replace(each.span, start=max(each.span.start, cleared.span.end + 1))
        left += [each._replace(span=part) for part in (before, after) if part.start <= part.end]
    return left


def union(locks: Iterable[Held]) -> Ranges:
    """Sorted ranges without overlaps. Only shared locks can overlap."""
    merged: list[LockedRange] = []
    for span in sorted(each.span for each in locks):
        last = merged[-1] if merged else None
        if last and last.exclusive == span.exclusive and last.start > FLOCK and span.start <= last.end + 1:
            merged[-1] = replace(last, end=max(last.end, span.end))
        elif span != last:
            merged.append(span)
    return tuple(merged)


@dataclass
class _File:
    number: int
    path: str
    held: list[Held] = field(default_factory=list)
    sent: Ranges | None = ()
    """What the cluster has; None after a request with an unknown outcome."""
    mutex: asyncio.Lock = field(default_factory=asyncio.Lock)
    users: int = 0
    is_writable: bool = False

    def is_wal_lock(self, lock: Held) -> bool:
        return self.path.endswith(SHARED_MEMORY) and lock.span.start == lock.span.end == IN_USE_BYTE

    def ranges(self, locks: list[Held]) -> Ranges:
        is_whole = any(map(self.is_wal_lock, locks))
        return (LockedRange(FLOCK, LAST_BYTE, True),) if is_whole else union(locks)

    def blocker(self, lock: Held) -> Held | None:
        others = (each for each in self.held if each.owner != lock.owner)
        return next((each for each in others if each.span.conflicts_with(lock.span)), None)


class Locks:
    """Methods raise OSError and RaftosError."""

    def __init__(self, mount: Mount) -> None:
        self._mount = mount
        self._store = mount.store
        self._holder = os.urandom(16).hex()
        self._sequence = count(1)
        self._files: dict[int, _File] = {}
        self._waiting: dict[int, int] = {}
        """For each owner that waits for an `fcntl` lock, the owner that blocks it."""
        self._released = asyncio.Event()
        self._writable_path = ""
        self._are_lost = self._has_warned = False
        self._store.on_locks_lost = self._lose

    def require_held(self) -> None:
        if self._are_lost:
            raise LocksLost(LOCKS_LOST)

    def _lose(self) -> None:
        holders = {f"{each.path!r} (pid {lock.pid})" for each in self._files.values() for lock in each.held}
        if holders and not self._are_lost:
            self._mount.warn(f"writes fail until these lost locks are released: {', '.join(sorted(holders))}")
        self._are_lost = True
        for file in self._mount.nodes.open:
            file.fence()

    @asynccontextmanager
    async def _using(self, number: int, file: OpenFile | None = None) -> AsyncIterator[_File]:
        if file is not None:
            self._files.setdefault(number, _File(number, file.path))
        entry = self._files[number]
        entry.users += 1
        try:
            async with entry.mutex:
                yield entry
        finally:
            entry.users -= 1
            if not (entry.users or entry.held) and entry.sent == ():
                del self._files[number]
            if not self._files or (
                self._are_lost and not any(each.held or each.users for each in self._files.values())
            ):
                self._store.token = 0
                self._are_lost = False
                self._files.clear()

    async def _request(self, entry: _File, ranges: Ranges, *, test: bool = False) -> InodeLock:
        for _ in range(ATTEMPTS):
            command = LockInode(
                path=entry.path, holder=self._holder, number=entry.number, ranges=ranges,
                sequence=next(self._sequence), test=test,
            )  # fmt: skip
            try:
                result: InodeLock = await self._store.submit(command)
            except Denied as error:
                if isinstance(error, LocksLost) or entry.is_writable:
                    raise
                if not self._has_warned:
                    self._has_warned = True
                    self._mount.warn(f"locks on {entry.path!r} exclude only local programs: {error.message}")
                return InodeLock()
            self._writable_path = entry.path
            entry.is_writable = True
            if result.token and not test:
                if self._store.token not in {0, result.token}:
                    self._lose()
                self.require_held()
                self._store.token = result.token
            if result.inode or not ranges:
                return result
            found = await self._store.lookup(entry.path, entry.number)
            is_gone = found.inode is None or found.inode.number != entry.number
            if not (test or result.blocker) or not is_gone:
                await self._drop_name(entry, is_gone=is_gone)
            if is_gone:
                return result
            entry.path = found.path
        raise failure(errno.ENOLCK)

    async def _drop_name(self, entry: _File, *, is_gone: bool) -> None:
        """Programs check that a lock file still has its name once they hold its lock."""
        for node in [each.node for each in self._mount.nodes.files_of(entry.number)]:
            node.is_gone = is_gone
            self._mount.metadata.doubt(node.path)
            await self._mount.session.invalidate(node.open_alias)

    async def _send(self, entry: _File, locks: list[Held]) -> InodeLock | None:
        """Give the cluster the ranges of these locks, unless it has them."""
        ranges = entry.ranges(locks)
        before = entry.sent
        if ranges == before or self._are_lost:
            entry.sent = ranges
            return None
        entry.sent = None
        result = await self._request(entry, ranges)
        entry.sent = before if result.blocker else ranges
        return result

    def _remote(self, entry: _File, lock: Held, blocker: LockedRange) -> Held:
        if entry.is_wal_lock(lock):
            self._mount.warn(f"another mount uses {entry.path!r}; to share a database, turn its WAL mode off")
            raise failure(errno.ENOLCK)
        return Held(blocker)

    async def _store_new(self, file: OpenFile) -> None:
        """A new file must be in the cluster before other mounts can see its locks."""
        self.require_held()
        if file.conflict is not None:
            raise failure(errno.ESTALE)
        if not file.base.version:
            async with file.locked():
                await file.commit()
                file.is_placeholder = not file.base.size_bytes and file.base.number == file.node.shown_number

    async def test(self, file: OpenFile, lock: Held) -> Held | None:
        """A lock that conflicts."""
        await self._store_new(file)
        async with self._using(file.node.number, file) as entry:
            if blocker := entry.blocker(lock):
                return blocker
            remote = (await self._request(entry, (lock.span,), test=True)).blocker
            return self._remote(entry, lock, remote) if remote else None

    async def _try(self, file: OpenFile, lock: Held) -> Held | None:
        async with self._using(file.node.number, file) as entry:
            self.require_held()
            if blocker := entry.blocker(lock):
                return blocker
            locks = [*without(entry.held, lock), lock]
            if entry.held and not lock.span.exclusive:  # It may be a downgrade.
                await self._commit(entry, locks)
            if result := await self._send(entry, locks):
                if result.blocker:
                    return self._remote(entry, lock, result.blocker)
                sent, entry.sent = entry.sent, None  # After a failure, the next attempt refreshes too.
                await self._refresh(entry, result)
                entry.sent = sent
            self.require_held()
            entry.held = locks
            return None

    async def _refresh(self, entry: _File, result: InodeLock) -> None:
        files = self._mount.nodes.files_of(entry.number)
        if (database := entry.path.removesuffix(SHARED_MEMORY)) != entry.path:
            files += [each for each in self._mount.nodes.open if each.path in {database, f"{database}-wal"}]
        self._mount.metadata.expire()
        await self._mount.session.expire_folders()
        for file in files:
            if not (result.inode and result.inode.content == file.base.content):
                async with file.locked():
                    await file.refresh()

    async def _commit(self, entry: _File, remaining: list[Held]) -> None:
        if entry.ranges(remaining) != entry.sent:
            for file in self._mount.nodes.files_of(entry.number):
                await self.commit(file)

    async def commit(self, file: OpenFile) -> None:
        """Commit a file. While it is locked, the descriptors of its older versions switch to the new one."""
        if file.is_dirty:
            async with file.locked():
                await file.commit()
            for other in self._mount.nodes.files_of(file.base.number):
                if other is not file and not other.is_dirty and other.node.number in self._files:
                    async with other.locked():
                        await other.refresh()

    async def acquire(self, file: OpenFile, lock: Held, waiter: Call | None) -> None:
        """Take a lock. Without `waiter`, fail with EAGAIN if it is held."""
        await self._store_new(file)
        pauses = backoff(MIN_POLL_S, MAX_POLL_S)
        while blocker := await self._try(file, lock):
            if lock.span.start == FLOCK:  # A conversion releases the old lock, as in Linux.
                await self.release(file, lambda locks: without(locks, lock))
            if waiter is None:
                raise failure(errno.EAGAIN)
            await self._wait(lock, blocker.owner, random.uniform(0, next(pauses)))  # noqa: S311 - jitter
            if waiter.is_interrupted:
                raise failure(errno.EINTR)

    async def _wait(self, lock: Held, blocker: int, pause_s: float) -> None:
        if lock.span.start != FLOCK:
            last = blocker
            for _ in self._waiting:
                if (last := self._waiting.get(last, 0)) == lock.owner:
                    raise failure(errno.EDEADLK)
            self._waiting[lock.owner] = blocker
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._released.wait()
        self._waiting.pop(lock.owner, None)

    async def release(self, file: OpenFile, remaining: Callable[[list[Held]], list[Held]]) -> None:
        """Release locks, even if the commit or the request fails."""
        if (entry := self._files.get(file.node.number)) is None or remaining(entry.held) == entry.held:
            return
        async with self._using(file.node.number):
            try:
                await self._commit(entry, remaining(entry.held))
            finally:
                entry.held = remaining(entry.held)
                self._waiting.clear()
                self._released.set()
                self._released.clear()
                with suppress(RaftosError):  # `renew` repeats it.
                    await self._send(entry, entry.held)

    async def renew(self) -> None:
        """Renew the locks until cancelled, and correct the ranges that a failed request left behind."""
        while True:
            await asyncio.sleep(RENEW_S)
            with suppress(OSError, RaftosError):
                if self._store.token and not self._are_lost:
                    await self._store.submit(LockInode(path=self._writable_path, holder=self._holder))
                await self._synchronize()

    async def _synchronize(self) -> None:
        for number in list(self._files):
            if number in self._files and not self._files[number].users:
                async with self._using(number) as entry:
                    await self._send(entry, entry.held)

    async def close(self) -> None:
        for entry in self._files.values():
            entry.held = []
        with suppress(RaftosError):  # They expire.
            await self._synchronize()
