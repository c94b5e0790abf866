"""A user's staging folder in the file store: uploads by hash, and expiry.

Staging refreshes a file that is older than a day. Expiry counts back from the user's oldest unfinished job
and deletes only the version that it saw, so a job never loses a file that it was submitted with.
"""

from __future__ import annotations

import re
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from pathlib import Path

from raftos.client.core import Core
from raftos.client.files import AsyncFiles
from raftos.client.task_output import gather
from raftos.client.tasks import AsyncTasks
from raftos.client.transfer.upload import Progress
from raftos.errors import Conflict, NotFound, RaftosError
from raftos.launcher.layout import PROGRAM
from raftos.rpc.access import WHOAMI, WhoAmI
from raftos.state.domains.files import Entry

DAY_MS = 86_400_000
KEEP_S = 7 * 86_400
BATCH = 500


class JobStore:
    def __init__(self, core: Core, files: AsyncFiles, tasks: AsyncTasks) -> None:
        self._core, self._files, self._tasks = core, files, tasks
        self._user: str | None = None

    async def user(self) -> str:
        if self._user is None:
            self._user = (await self._core.ask(WHOAMI, WhoAmI())).name
        return self._user

    async def root(self) -> str:
        return f"/.jobs/{escape(await self.user())}"

    async def folder(self, *, expires: bool = True) -> str:
        return f"{await self.root()}/{'staged' if expires else 'pinned'}"

    async def upload(
        self, folder: str, contents: Mapping[str, bytes | Path], progress: Progress | None = None
    ) -> None:
        """Store the contents that the folder lacks, then delete expired files if that is due."""
        hashes, missing = list(contents), list[str]()
        for at in range(0, len(hashes), BATCH):
            batch = hashes[at : at + BATCH]
            reused = await gather(self._reuse(f"{folder}/{each}", each) for each in batch)
            missing += [each for each, is_stored in zip(batch, reused, strict=True) if not is_stored]
        sent_bytes, total_bytes = 0, sum(_size_bytes(contents[each]) for each in missing)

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
                if outcome.sha256 != sha256:
                    raise Conflict(f"{contents[sha256]!s} changed during the upload; nothing was submitted")
                sent_bytes += outcome.size_bytes
        with suppress(NotFound):
            if _is_recent((await self._files.status(f"{await self.root()}/pruned")).modified_ms):
                return
        await self.prune(KEEP_S)

    async def _reuse(self, path: str, sha256: str) -> bool:
        with suppress(NotFound):
            stored = await self._files.status(path)
            if stored.sha256 == sha256 and not _is_recent(stored.modified_ms):
                await self._files.cp(path, path)
            return stored.sha256 == sha256
        return False

    async def prune(self, older_than_s: float) -> int:
        root, deleted = await self.root(), 0
        await self._files.put(f"{root}/pruned", b"")
        now_ms = (await self._files.status(f"{root}/pruned")).modified_ms  # The client's clock may be wrong.
        needed_ms = [each - KEEP_S * 1000 async for each in self._unfinished_jobs(f"{root}/staged/")]
        cutoff_ms = min([now_ms - older_than_s * 1000, *needed_ms])
        for folder in (f"{root}/staged", f"{root}/runs"):
            with suppress(NotFound):
                async for page in self._files.pages(folder):
                    old = [entry for entry in page if entry.modified_ms <= cutoff_ms]
                    deleted += sum(await gather(self._delete(folder, entry) for entry in old))
        return deleted

    async def _unfinished_jobs(self, folder: str) -> AsyncIterator[int]:
        """When each unfinished job that uses the folder was submitted."""
        seen: set[str] = set()
        for state in ("pending", "assigned", "running", "pending"):  # A retry makes a task pending again.
            seen |= {
                task.id.partition(".")[0]
                async for task in self._tasks.list(state=state)
                if task.command.startswith(PROGRAM)
            }
        for job in await self._tasks.show_many(list(seen)):
            if any(word.startswith(folder) for word in job.argv):
                yield job.created_ms

    async def _delete(self, folder: str, entry: Entry) -> int:
        path = f"{folder}/{entry.name}"
        with suppress(NotFound, Conflict):  # Another client has deleted or refreshed it.
            if entry.kind == "file":
                return (await self._files.rm(path, expect_version=entry.version)).files
            if re.fullmatch("[0-9]{1,12}", entry.name) and not await self._tasks.show_many([entry.name]):
                return (await self._files.rm(path, recursive=True)).files
        return 0


def escape(user: str) -> str:
    """A user's name as one path component, without a `{}` that a node would replace."""
    return re.sub(r"[/{%]|^\.(?=\.?$)", lambda found: f"%{ord(found[0]):02X}", user)


def _is_recent(time_ms: int) -> bool:
    return abs(time.time() * 1000 - time_ms) < DAY_MS


def _size_bytes(content: bytes | Path) -> int:
    return content.stat().st_size if isinstance(content, Path) else len(content)
