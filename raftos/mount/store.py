"""The mount's requests to the cluster. Paths are absolute in the cluster, and methods raise RaftosError."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from io import FileIO
from itertools import accumulate
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftos.client.core import Core
from raftos.client.files.download import read_range
from raftos.client.files.proven import RequestPacker
from raftos.client.files.sender import Sender
from raftos.client.files.upload import INLINE_BYTES, Source, file_source, stage
from raftos.errors import Denied
from raftos.mount.layout import Block, cut
from raftos.rpc.access import WHOAMI, WhoAmI
from raftos.rpc.chunks import MAX_BATCH_BYTES
from raftos.rpc.inodes import WRITE, WriteInode
from raftos.rpc.users import GRANTS, GetGrants
from raftos.state.command import Query
from raftos.state.domains import files, inodes
from raftos.state.domains.access.grants import DEFAULT_GRANTS, Grants, compile_grants
from raftos.state.domains.inodes import Inode, InodeResult, SaveInode

assert sys.platform == "linux"

MIN_WAITING_BYTES = 32 << 20
"""A smaller file never waits for the commit of a larger one."""
GRANTS_TTL_S = 1.0
_ANSWERS: Mapping[type, Any] = {**files.ANSWERS, **inodes.ANSWERS}


class Staged(NamedTuple):
    """A prepared version. `commit` applies at most once, however often it is called."""

    commit: Callable[[], Awaitable[InodeResult]]
    layout: Sequence[Block] = ()


def source_of(file: FileIO, size_bytes: int) -> Source:
    file.seek(0)
    source = file_source(file, size_bytes)
    source.guard = None
    return source


class Store:
    def __init__(self, core: Core) -> None:
        self.core = core
        self._sender = Sender(core)
        self._upload = asyncio.Lock()
        self._slots = (asyncio.Semaphore(2), asyncio.Semaphore(2))
        self.token = 0
        """The fencing token of the mount's locks, which every write carries."""
        self.on_locks_lost: Callable[[], None] = lambda: None
        self._grants = DEFAULT_GRANTS
        self._role = ""
        self._grants_until_s = 0.0

    async def require_writable(self, path: str) -> None:
        """Raises Denied if the cluster would reject a commit, by grants that are up to GRANTS_TTL_S old."""
        if time.monotonic() > self._grants_until_s:
            with suppress(Denied):
                self._role = (await self.core.ask(WHOAMI, WhoAmI())).role
                own = await self.core.ask(GRANTS, GetGrants())
                self._grants = Grants(own.restricted, write=compile_grants(own.write, None))
            self._grants_until_s = time.monotonic() + GRANTS_TTL_S
        if self._role == "viewer":
            raise Denied(f"writing {path!r} requires the role user; ask an admin for another token")
        self._grants.require("write", "files", path)

    async def ask(self, query: Query, *, stale: bool = False) -> Any:
        return await self.core.query(query, _ANSWERS[type(query)], stale=stale)

    @contextmanager
    def _fenced(self, token: int) -> Iterator[None]:
        try:
            yield
        except Denied as error:
            if error.message != inodes.LOCKS_LOST:
                raise
            if token == self.token:
                self.on_locks_lost()
            raise inodes.LocksLost(error.message) from None

    async def submit(self, command: inodes.InodeCommand) -> Any:
        with self._fenced(self.token):
            is_lock = isinstance(command, inodes.LockInode)
            return await self.core.command(
                replace(command, token=self.token), _ANSWERS[type(command)], urgent=is_lock
            )

    async def lookup(self, path: str, number: int = 0) -> inodes.LocatedInode:
        found: inodes.LocatedInode = await self.ask(inodes.LookupInode(path, number))
        return found

    async def page(self, path: str, after: str = "") -> inodes.Inodes:
        page: inodes.Inodes = await self.ask(inodes.ListInodes(path, after))
        return page

    async def layout(self, path: str, inode: Inode) -> list[Block]:
        """A version's chunks; none if they are not known."""
        found: inodes.ChunkLayout = await self.ask(inodes.GetLayout(path, inode.content))
        return list(map(Block, accumulate(found.sizes, initial=0), found.sizes, found.hashes))

    async def read(self, path: str, inode: Inode, at: int, size_bytes: int) -> bytes:
        opened = files.Opened(
            path=path,
            version=0,
            size_bytes=inode.size_bytes,
            sha256=inode.sha256,
            modified_ms=0,
            group=0,
            content=inode.content,
            segments=[],
            headers={},
        )
        return await read_range(self.core, opened, at, size_bytes)

    async def stage(self, save: SaveInode, file: FileIO, base: Sequence[Block]) -> Staged:
        """Send the contents for `save`, except what `base` has and what fits into the commit's request."""
        if save.size_bytes <= INLINE_BYTES:
            return await self._stage_changes(save, file, base)
        # An upload that deduplicates across files takes about 60 MiB of memory, so only one runs at a time.
        if not base and save.size_bytes > (MIN_WAITING_BYTES if self._upload.locked() else MAX_BATCH_BYTES):
            async with self._upload:
                with suppress(Denied):
                    await self.ask(files.Needed(b""))  # A policy forbids requests by hash.
                    source = source_of(file, save.size_bytes)
                    upload = await stage(self.core, self._sender, save.path, source)
                    return await self._staged(
                        WriteInode(replace(save, upload=upload, sha256=source.digest())), ()
                    )
        async with self._slots[save.size_bytes > MIN_WAITING_BYTES]:
            return await self._stage_changes(save, file, base)

    async def _stage_changes(self, save: SaveInode, file: FileIO, base: Sequence[Block]) -> Staged:
        plan = partial(cut, file.fileno(), save.size_bytes, base)
        layout, sha256 = plan() if save.size_bytes <= INLINE_BYTES else await asyncio.to_thread(plan)
        save = replace(save, sha256=sha256, upload=os.urandom(files.UPLOAD_BYTES) if layout else b"")
        packer = RequestPacker(save, (each.name for each in base))
        for block in layout:
            read = partial(os.pread, file.fileno(), block.size_bytes, block.at)
            if complete := packer.add(block.name, block.size_bytes, read):
                await self.core.ask(WRITE, complete)
        request = packer.take() or WriteInode(save)
        if request.sent or request.segment:  # Such a request cannot be repeated once the upload has ended.
            await self.core.ask(WRITE, request)
            request = WriteInode(save)
        return await self._staged(request, layout if len(layout) <= inodes.MAX_LAYOUT_CHUNKS else ())

    async def _staged(self, request: WriteInode, layout: Sequence[Block]) -> Staged:
        clock = self.core.open_pool().clock
        request_id = clock.mint() if clock.is_synchronized else await self.core.new_request_id()

        async def commit() -> InodeResult:
            with self._fenced(request.save.token):
                return await self.core.ask(WRITE, replace(request, request_id=request_id))

        return Staged(commit, layout)
