"""The FUSE protocol 7.28 of `<linux/fuse.h>`: decodes the kernel's requests, and runs each as a task."""

from __future__ import annotations

import asyncio
import errno
import os
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from stat import S_ISDIR
from struct import Struct, iter_unpack, pack, unpack_from
from typing import NamedTuple

from raftos import errors
from raftos.state.domains.inodes import LocksLost

assert sys.platform == "linux"

ROOT = 1
FILE_CACHE_S = 1
"""How long the kernel uses an open file's attributes. It looks a file's name up on every use."""
FOLDER_CACHE_S = 0.025
"""How long it uses a folder's name and attributes, which spares a scan the lookups of each file's path."""
UNCACHED_S = 1.0
MAX_WRITE_BYTES = 1 << 20
WAIT_S = 30.0
DIRECT_IO = 1
KEEP_CACHE = 2
SET_MODE, SET_UID, SET_GID, SET_SIZE, _, SET_MTIME, SET_HANDLE, _, SET_MTIME_NOW = (1 << n for n in range(9))

_FORGET = 2
_WRITE = 16
_INIT = 26
_INTERRUPT = 36
_BATCH_FORGET = 42
_NOTIFY_INVAL_INODE = 2
_FEATURES = 1 << 0 | 1 << 3 | 1 << 5 | 1 << 12 | 1 << 18 | 1 << 22
"""ASYNC_READ, ATOMIC_O_TRUNC, BIG_WRITES, AUTO_INVAL_DATA, PARALLEL_DIROPS and MAX_PAGES."""
_LOCK_FEATURES = 1 << 1 | 1 << 10
_REQUEST = Struct("=4xIQQIII4x")
_REPLY = Struct("=IiQ")
_ATTRIBUTES = Struct("=QQQqqqIIIIIII12x")
_LOCK = "QQQQIII4x"
_OPERATIONS = {
    1: ("lookup", ""), 3: ("getattr", "16x"), 4: ("setattr", "I12xQ16xq12xI4xI4xII4x"), 5: ("readlink", ""),
    6: ("symlink", ""), 8: ("mknod", "I12x"), 9: ("mkdir", "I4x"), 10: ("unlink", ""), 11: ("rmdir", ""),
    12: ("rename", "Q"), 13: ("link", "Q"), 14: ("open", "I4x"), 15: ("read", "QQI20x"),
    16: ("write", "QQ4xI8xI4x"), 17: ("statfs", ""), 18: ("release", "Q16x"), 20: ("fsync", "Q8x"),
    25: ("flush", "Q8xQ"), 27: ("opendir", "8x"), 28: ("readdir", "QQI20x"), 29: ("releasedir", "Q16x"),
    31: ("getlk", _LOCK), 32: ("setlk", _LOCK), 33: ("setlkw", _LOCK), 34: ("access", "I4x"),
    35: ("create", "II8x"), 45: ("rename2", "QI4x"),
}  # fmt: skip
"""Each opcode's method, and the fields that it gets. The request's names or data follow them."""
_ERROR_NUMBERS = (
    (errors.NotFound, errno.ENOENT),
    (errors.TooLarge, errno.ENAMETOOLONG),
    (errors.InvalidInput, errno.EINVAL),
    (errors.Conflict, errno.ESTALE),
    (errors.NoSpace, errno.ENOSPC),
    (errors.RateLimited, errno.EIO),
    (errors.LimitReached, errno.EDQUOT),
    (LocksLost, errno.EIO),
    (errors.Denied, errno.EACCES),
    (errors.Unauthorized, errno.EACCES),
)


def failure(number: int) -> OSError:
    return OSError(number, os.strerror(number))


@dataclass(slots=True)
class Call:
    """A request's node, and its caller. `pid` is the id of a thread."""

    node: int
    uid: int
    gid: int
    pid: int
    is_interrupted: bool = False


class Stat(NamedTuple):
    number: int
    size_bytes: int
    mtime_ns: int
    mode: int
    links: int
    uid: int
    gid: int

    def encoded(self) -> bytes:
        seconds, nanoseconds = divmod(self.mtime_ns, 10**9)
        blocks = (self.size_bytes + 511) // 512
        return _ATTRIBUTES.pack(*self[:2], blocks, *[seconds] * 3, *[nanoseconds] * 3, *self[3:])


def directory_entry(name: str, number: int, mode: int, next_offset: int) -> bytes:
    encoded = name.encode()
    return pack("=QQII", number, next_offset, len(encoded), mode >> 12) + encoded + bytes(-len(encoded) % 8)


opened = Struct("=QI4x").pack
written = Struct("=I4x").pack
lock_holder = Struct("=QQII").pack
disk_space = Struct("=QQQ16xIII28x").pack


class Session:
    """One mount's connection to the kernel."""

    def __init__(
        self,
        device: int,
        on_mounted: Callable[[], None],
        on_unmounted: Callable[[], None],
        warn: Callable[[str], None],
    ) -> None:
        self._device = device
        self._warn = warn
        self._last_warning = ""
        self._buffer = memoryview(bytearray(MAX_WRITE_BYTES + 4096))
        self._calls: dict[int, tuple[Call, asyncio.Task[None]]] = {}
        self._on_mounted = on_mounted
        self._on_unmounted = on_unmounted
        self.is_mounted = True
        self._cached_until_s = self._uncached_until_s = 0.0

    def start(self, operations: object, forget: Callable[[int, int], None], *, has_locks: bool) -> None:
        """Without `has_locks`, the kernel locks files locally."""
        self._methods = {
            opcode: (getattr(operations, name), Struct(f"={fields}"))
            for opcode, (name, fields) in _OPERATIONS.items()
        }
        self._forget = forget
        self._features = _FEATURES | (_LOCK_FEATURES if has_locks else 0)
        os.set_blocking(self._device, False)
        asyncio.get_running_loop().add_reader(self._device, self._receive)

    async def stop(self) -> None:
        """Finish the requests in progress, and accept no more."""
        asyncio.get_running_loop().remove_reader(self._device)
        for call, _ in self._calls.values():
            call.is_interrupted = True
        if tasks := [task for _, task in self._calls.values()]:
            for late in (await asyncio.wait(tasks, timeout=WAIT_S))[1]:
                late.cancel()
            await asyncio.wait(tasks)

    def _validity(self, stat: Stat) -> tuple[int, int]:
        """How long the kernel may cache attributes, in seconds and nanoseconds."""
        if not S_ISDIR(stat.mode):
            return FILE_CACHE_S, 0
        if (now_s := time.monotonic()) < self._uncached_until_s:
            return 0, 0
        self._cached_until_s = now_s + 3 * FOLDER_CACHE_S  # The kernel starts later, and rounds up to ticks.
        return 0, int(FOLDER_CACHE_S * 1e9)

    def attributes(self, stat: Stat) -> bytes:
        return pack("=QI4x", *self._validity(stat)) + stat.encoded()

    def entry(self, node: int, stat: Stat) -> bytes:
        seconds, nanoseconds = self._validity(stat)
        return pack("=Q16xQII", node, seconds, nanoseconds, nanoseconds) + stat.encoded()

    async def expire_folders(self) -> None:
        """Wait until the kernel caches no folder. It caches none for UNCACHED_S, so the next call is free."""
        self._uncached_until_s = time.monotonic() + UNCACHED_S
        await asyncio.sleep(self._cached_until_s - time.monotonic())

    async def invalidate(self, node: int) -> None:
        """Drop a node's attributes and pages. That waits for requests on them."""
        async with asyncio.timeout(WAIT_S):
            await asyncio.to_thread(self._send, 0, _NOTIFY_INVAL_INODE, pack("=Q16x", node))

    def _send(self, unique: int, status: int, body: bytes = b"") -> None:
        with suppress(OSError):  # The request, the node or the mount is gone.
            os.writev(self._device, (_REPLY.pack(_REPLY.size + len(body), status, unique), body))

    def _receive(self) -> None:
        try:
            count = os.readv(self._device, (self._buffer,))
        except OSError as error:
            if error.errno not in {errno.EAGAIN, errno.ENOENT}:
                self.is_mounted = False
                self._on_unmounted()
            return
        opcode, unique, node, *caller = _REQUEST.unpack_from(self._buffer)
        body = bytes(self._buffer[_REQUEST.size : count])
        if opcode in self._methods:
            call = Call(node, *caller)
            self._calls[unique] = call, asyncio.create_task(self._serve(unique, opcode, call, body))
        elif opcode in {_FORGET, _BATCH_FORGET}:
            for each in iter_unpack("=QQ", pack("=Q", node) + body if opcode == _FORGET else body[8:]):
                self._forget(*each)
        elif opcode == _INTERRUPT:
            if running := self._calls.get(unpack_from("=Q", body)[0]):
                running[0].is_interrupted = True
        elif opcode == _INIT:
            read_ahead, offered = unpack_from("=8xII", body)
            limits = (1024, 768, MAX_WRITE_BYTES, 1, MAX_WRITE_BYTES // 4096)
            self._send(unique, 0, pack("=IIIIHHIIH34x", 7, 28, read_ahead, offered & self._features, *limits))
            self._on_mounted()
        else:
            self._send(unique, -errno.ENOSYS)

    async def _serve(self, unique: int, opcode: int, call: Call, body: bytes) -> None:
        method, fields = self._methods[opcode]
        rest = memoryview(body)[fields.size :]
        reply = b""
        number = errno.EIO
        try:
            last = [rest] if opcode == _WRITE else str(rest, "utf-8", "surrogateescape").split("\0")[:-1]
            reply = await method(call, *fields.unpack_from(body), *last) or b""
            number = 0
        except OSError as error:
            number = error.errno or errno.EIO
        except errors.RaftosError as error:
            number = next((each for kind, each in _ERROR_NUMBERS if isinstance(error, kind)), errno.EIO)
            if number != errno.ENOENT and error.message != self._last_warning:
                self._last_warning = error.message
                self._warn(error.message)
        except Exception:  # noqa: BLE001 - one request fails, and the mount continues
            self._warn(traceback.format_exc())
        finally:
            del self._calls[unique]
            self._send(unique, -number, reply)
