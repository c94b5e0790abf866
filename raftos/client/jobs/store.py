"""A user's staging folder in the file store. Files are named by their hash.

A reused file that is older than a day gets a new version, which postpones its expiry (`control/job_expiry`).
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from raftos.client.core import Core
from raftos.client.files import AsyncFiles
from raftos.client.files.upload import Progress
from raftos.client.tasks.output import gather
from raftos.errors import Conflict, NotFound, RaftosError
from raftos.launcher.layout import escape as escape
from raftos.launcher.layout import user_folder
from raftos.rpc.access import WHOAMI, WhoAmI

DAY_MS = 86_400_000
BATCH = 500


class JobStore:
    def __init__(self, core: Core, files: AsyncFiles) -> None:
        self._core = core
        self._files = files
        self._user: str | None = None

    async def user(self) -> str:
        """Return the caller's user name."""
        if self._user is None:
            self._user = (await self._core.ask(WHOAMI, WhoAmI())).name
        return self._user

    async def root(self) -> str:
        """Return the caller's job folder in the file store."""
        return user_folder(await self.user())

    async def folder(self) -> str:
        """Return the caller's staging folder."""
        return f"{await self.root()}/staged"

    async def upload(
        self, folder: str, contents: Mapping[str, bytes | Path], progress: Progress | None = None
    ) -> None:
        """Upload the contents that the staging folder lacks. A local file's name must be its hash."""
        digests = {
            name: name if isinstance(content, Path) else hashlib.sha256(content).hexdigest()
            for name, content in contents.items()
        }
        hashes = list(contents)
        missing = list[str]()
        for at in range(0, len(hashes), BATCH):
            batch = hashes[at : at + BATCH]
            reused = await gather(self._reuse(f"{folder}/{each}", digests[each]) for each in batch)
            missing += [each for each, is_stored in zip(batch, reused, strict=True) if not is_stored]
        sent_bytes = 0
        total_bytes = sum(_size_bytes(contents[each]) for each in missing)

        def report(batch_bytes: int, _total_bytes: int) -> None:
            if progress:
                progress(sent_bytes + batch_bytes, total_bytes)

        for at in range(0, len(missing), BATCH):
            batch = missing[at : at + BATCH]
            pairs = [(f"{folder}/{each}", contents[each]) for each in batch]
            for sha256, outcome in zip(
                batch, await self._files.put_many(pairs, progress=report), strict=True
            ):
                if isinstance(outcome, RaftosError):
                    raise outcome
                if outcome.sha256 != digests[sha256]:
                    raise Conflict(f"{contents[sha256]!s} changed during the upload; nothing was submitted")
                sent_bytes += outcome.size_bytes

    async def copy(self, source: str, hashes: Sequence[str]) -> None:
        """Copy the contents that are missing from the staging folder out of a pinned folder."""
        folder = await self.folder()
        stored = {entry.name async for entry in self._files.ls(source)}
        hashes = sorted(stored.union(hashes))  # The orders of inputs are not among the hashes.

        async def stage(sha256: str) -> None:
            if not await self._reuse(f"{folder}/{sha256}", sha256):
                await self._files.cp(f"{source}/{sha256}", f"{folder}/{sha256}")

        for at in range(0, len(hashes), BATCH):
            await gather(map(stage, hashes[at : at + BATCH]))

    async def _reuse(self, path: str, sha256: str) -> bool:
        """Return whether a staged file has this hash, and if so postpone its expiry when that is due."""
        with suppress(NotFound):
            stored = await self._files.status(path)
            if stored.sha256 == sha256 and not _is_recent(stored.modified_ms):
                await self._files.cp(path, path)
            return stored.sha256 == sha256
        return False


class DryStore(JobStore):
    """Collects the contents that would be uploaded."""

    def __init__(self, core: Core, files: AsyncFiles) -> None:
        super().__init__(core, files)
        self.contents: dict[str, bytes | Path] = {}

    async def upload(
        self, folder: str, contents: Mapping[str, bytes | Path], progress: Progress | None = None
    ) -> None:
        self.contents.update(contents)


def _is_recent(time_ms: int) -> bool:
    return abs(time.time() * 1000 - time_ms) < DAY_MS


def _size_bytes(content: bytes | Path) -> int:
    return content.stat().st_size if isinstance(content, Path) else len(content)
