"""An owner's staging folder in the file store. Files are named by their hash.

A reused file that is older than a day gets a new version, which postpones its expiry (`control/job_expiry`).
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from raftos.client.files import AsyncFiles
from raftos.client.files.upload import Progress
from raftos.client.jobs.order import is_order
from raftos.client.jobs.owners import Owner
from raftos.client.tasks.output import gather
from raftos.errors import Conflict, NotFound, RaftosError

DAY_MS = 86_400_000
BATCH = 500


class JobStore:
    def __init__(self, files: AsyncFiles, owner: Owner) -> None:
        self._files = files
        self.owner = owner
        self.folder = f"{owner.root}/staged"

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
        """Stage the contents with these hashes, and the orders of inputs, from a pinned folder.

        Nothing else is copied. Other users may write to the pinned folder, and a copy's author is the owner,
        who trusts a flow's manifest of their own.
        """
        planned = set(hashes)
        names = sorted(planned | {entry.name async for entry in self._files.ls(source)})

        async def stage(name: str) -> None:
            path = f"{self.folder}/{name}"
            if name not in planned:
                content = await self._files.cat(f"{source}/{name}")
                if is_order(content):
                    await self.upload(self.folder, {name: content})
            elif not await self._reuse(path, name):
                await self._files.cp(f"{source}/{name}", path)

        for at in range(0, len(names), BATCH):
            await gather(map(stage, names[at : at + BATCH]))

    async def _reuse(self, path: str, sha256: str) -> bool:
        """Return whether a staged file has this hash, and if so postpone its expiry when that is due."""
        with suppress(NotFound):
            stored = await self._files.status(path)
            if stored.sha256 == sha256 and not _is_recent(stored.modified_ms):
                await self._files.cp(path, path)
            return stored.sha256 == sha256
        return False


class DryStore(JobStore):
    """Adds the files that would be uploaded to `contents`."""

    def __init__(self, files: AsyncFiles, owner: Owner, contents: dict[str, bytes | Path]) -> None:
        super().__init__(files, owner)
        self._contents = contents

    async def upload(
        self, folder: str, contents: Mapping[str, bytes | Path], progress: Progress | None = None
    ) -> None:
        self._contents.update(contents)


def _is_recent(time_ms: int) -> bool:
    return abs(time.time() * 1000 - time_ms) < DAY_MS


def _size_bytes(content: bytes | Path) -> int:
    return content.stat().st_size if isinstance(content, Path) else len(content)
