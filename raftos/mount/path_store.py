"""The mount's requests to a cluster below level 6, which knows files only by path.

Inode numbers are derived from names, and follow only this mount's renames.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from io import FileIO
from posixpath import dirname, join, split

from msgspec.structs import replace

from raftos.client.core import Core
from raftos.client.files.download import read_range
from raftos.client.files.links import LinkAttributes
from raftos.client.files.upload import upload
from raftos.errors import Conflict, Denied, NotFound, OutcomeUnknown
from raftos.mount.layout import Block
from raftos.mount.store import Staged, Store, source_of
from raftos.state.command import Command
from raftos.state.domains import files, inodes
from raftos.state.domains.inodes import Inode, InodeResult


def _hash(*values: object) -> int:
    return int.from_bytes(blake2b(repr(values).encode(), digest_size=7).digest()) + 1


class PathStore(Store):
    has_inodes = False

    def __init__(self, core: Core) -> None:
        super().__init__(core)
        self._numbers: dict[int, int] = {}
        """The numbers of the entries that this mount has changed, by the number that their name implies."""

    def _implied(self, path: str) -> int:
        folder, name = split(path)
        return _hash(self._number(folder), name) if name else 0

    def _number(self, path: str) -> int:
        implied = self._implied(path)
        return self._numbers.get(implied, implied)

    def _file(self, path: str, found: files.Found | files.Opened) -> Inode:
        stored = files.Attributes.from_headers(found.headers)
        return Inode(
            number=self._number(path),
            kind="link" if files.is_link(found.headers, found.size_bytes) else "file",
            mtime_ns=found.modified_ms * 10**6 if stored.mtime_ns is None else stored.mtime_ns,
            mode=stored.mode,
            uid=None,
            gid=None,
            size_bytes=found.size_bytes,
            version=found.version,
            content=_hash(found.sha256 or found.modified_ms),
            sha256=found.sha256,
        )

    async def _folder(self, path: str) -> Inode:
        status, page = await asyncio.gather(self.ask(files.Stat(path)), self.ask(files.Walk(path, limit=1)))
        stored = page.attributes or files.Attributes()
        mtime_ns = status.modified_ms * 10**6 if stored.mtime_ns is None else stored.mtime_ns
        return Inode(self._number(path), "folder", mtime_ns, stored.mode)

    async def _inode(self, path: str) -> Inode | None:
        with suppress(NotFound):
            with suppress(Conflict, Denied):  # It is a folder, or may be one above a grant.
                return self._file(path, await self.ask(files.Open(path)))
            return await self._folder(path)
        return None

    async def lookup(self, path: str, _number: int = 0) -> inodes.LocatedInode:
        return inodes.LocatedInode(path, await self._inode(path), self._number(dirname(path)))

    async def page(self, path: str, after: str = "") -> inodes.Inodes:
        page: files.FoundFiles = await self.ask(files.Walk(path, after=after, deep=False))
        entries = {each.name: self._file(join(path, each.name), each) for each in page.items if each.version}
        names = [each.name.removesuffix("/") for each in page.items if not each.version]
        folders = await asyncio.gather(*(self._inode(join(path, name)) for name in names))
        entries |= {name: inode for name, inode in zip(names, folders, strict=True) if inode}
        return inodes.Inodes(self._number(path), entries, page.items[-1].name if page.more else None)

    async def layout(self, _path: str, _inode: Inode) -> list[Block]:
        return []

    async def read(self, path: str, inode: Inode, at: int, size_bytes: int) -> bytes:
        opened = await self.ask(files.Open(path, inode.version))
        if self._file(path, opened).content != inode.content:
            raise Conflict(f"{path!r} was replaced")
        return await read_range(self.core, opened, at, size_bytes)

    async def _apply(self, command: Command) -> None:
        await self.core.command(command, lambda _: None)

    async def submit(self, command: inodes.InodeCommand) -> InodeResult:
        path = command.path
        if isinstance(command, inodes.CreateFolder):
            await self._apply(files.Mkdir(path))
        if (inode := await self._inode(path)) is None:
            raise NotFound(f"there is no file or folder {path!r}")
        if isinstance(command, inodes.ChangeInode):
            given = command.attributes
            await self._apply(files.SetAttributes(path, inode.version, given.mode, given.mtime_ns))
            return InodeResult(await self._inode(path))
        if not (await self.ask(files.Walk(dirname(path), deep=False, limit=1))).more:
            with suppress(Denied):
                await self._apply(files.Mkdir(dirname(path)))  # An implicit folder would vanish.
        if isinstance(command, inodes.RenameInode):
            replaced = await self._inode(command.to)
            if replaced and command.replace and inode.kind == "folder":
                await self._apply(files.Remove(command.to, expect_version=0))
            await self._apply(files.Move(path, command.to, command.replace))
            self._numbers[self._implied(command.to)] = inode.number
            result = InodeResult(await self._inode(command.to), replaced.number if replaced else 0)
        else:
            assert isinstance(command, inodes.UnlinkInode)
            version = 0 if command.is_folder else None
            await self._apply(files.Remove(path, expect_version=version, only_file=not command.is_folder))
            result = InodeResult(None, inode.number)
        self._numbers[self._implied(path)] = random.SystemRandom().choice(inodes.NEW_NUMBERS)
        return result

    async def stage(self, save: inodes.SaveInode, file: FileIO, _base: Sequence[Block]) -> Staged:
        """Commits immediately. The expected version makes a second attempt safe."""
        before = await self._inode(save.path) or Inode(0, "file", 0)
        if before.content != save.base:
            raise Conflict(f"{save.path!r} was changed by another client")
        given = save.attributes
        kind = LinkAttributes if save.is_link else files.Attributes
        for is_retry in (False, True):
            source = source_of(file, save.size_bytes)
            source.attributes = kind(before.mode if given.mode is None else given.mode, given.mtime_ns)
            try:
                done = await upload(self.core, self._sender, save.path, source, expect_version=before.version)
                found = files.Found(
                    name="",
                    size_bytes=done.size_bytes,
                    version=done.version,
                    modified_ms=0,
                    sha256=done.sha256,
                    headers=source.attributes.headers(),
                )
                stored: Inode | None = self._file(save.path, found)
                break
            except (Conflict, OutcomeUnknown) as error:
                stored = await self._inode(save.path)
                if (
                    is_retry
                    and stored
                    and (stored.sha256, stored.mtime_ns) == (source.digest(), given.mtime_ns)
                ):
                    break
                if is_retry or isinstance(error, Conflict):
                    raise
        number = self._numbers[self._implied(save.path)] = save.number or self._number(save.path)
        return Staged(lambda: asyncio.sleep(0, InodeResult(stored and replace(stored, number=number))))
