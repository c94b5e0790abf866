"""The part of `client.files` that sync and salvage call."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Protocol

import msgspec

from raftos.client.files.download import Downloaded
from raftos.client.files.upload import Progress, Uploaded
from raftos.errors import RaftosError
from raftos.rpc.chunks import Checked
from raftos.state.domains.files import Entry, Expected, Kept, Removed, Status


class Found(msgspec.Struct, frozen=True):
    """An entry of a recursive listing, with its full path."""

    path: str
    entry: Entry


class RemoteFiles(Protocol):
    async def status(self, path: str, *, stale: bool = False) -> Status: ...

    async def log(self, path: str) -> Sequence[Kept]: ...

    async def mkdir(self, path: str) -> Status: ...

    async def put(
        self, path: str, content: Path, *, expect_version: Expected, preserve: bool
    ) -> Uploaded: ...

    async def rm(self, path: str, *, expect_version: Expected) -> Removed: ...

    async def put_many(
        self, items: Iterable[tuple[str, Path]], *, progress: Progress | None, preserve: bool
    ) -> list[Uploaded | RaftosError]: ...

    async def get_many(
        self,
        items: Iterable[tuple[str, Path]],
        *,
        version: int | None,
        progress: Progress | None,
        preserve: bool,
        stale: bool,
    ) -> list[Downloaded | RaftosError]: ...

    async def fsck(self) -> Checked: ...
