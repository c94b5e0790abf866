"""Finds a task's stored checkpoints from the folders that its launchers have left, and selects the spare."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import NamedTuple
from urllib.parse import unquote

import msgspec

from raftos.client.files import AsyncFiles
from raftos.client.tasks.output import WINDOW, gather
from raftos.errors import Conflict, NotFound
from raftos.launcher import layout
from raftos.state.domains.files.types import Entry
from raftos.state.domains.tasks.types import Task, TaskDetail

Folders = dict[int, dict[str, Entry]]
"""The entries of each attempt's checkpoint folder, by name."""


class StoredCheckpoint(msgspec.Struct):
    """The checkpoint that a task's next attempt would get; `attempt` is None if none is stored.

    `spare_attempt` stored the previous checkpoint. `is_undeclared` says that the latest attempt has files in
    `$RAFTOS_CHECKPOINT` that are not kept, and `path_changed` that the checkpoint has resumed under another
    path than it was written under. With `auto_checkpoint`, `lost_attempts` ended without storing their last
    state, and `busy_file` prevents the periodic copy.
    """

    attempt: int | None = None
    size_bytes: int = 0
    stored_ms: int = 0
    lost_attempts: list[int] = []
    spare_attempt: int | None = None
    busy_file: str | None = None
    path_changed: bool = False
    is_undeclared: bool = False


class _Archive(NamedTuple):
    attempt: int
    entry: Entry


async def find_checkpoint(files: AsyncFiles, root: str, task: TaskDetail) -> StoredCheckpoint | None:
    """Describe a task's stored checkpoint; None if no attempt has a checkpoint folder."""
    folders = await _read_folders(files, root, task)
    if not folders:
        return None
    found = StoredCheckpoint()
    newest, spare = _newest_and_spare(folders)
    if newest:
        found = StoredCheckpoint(newest.attempt, newest.entry.size_bytes, newest.entry.modified_ms)
        found.size_bytes += await _packs_size_bytes(files, _folder(root, task, newest.attempt))
    if spare:
        found.spare_attempt = spare.attempt
    complete = {attempt for attempt, entries in folders.items() if layout.FINAL_MARKER in entries}
    if task.state in {"assigned", "running", "succeeded"}:
        complete.add(task.attempt)
    if layout.AUTO_CHECKPOINT_VARIABLE in task.env:
        found.lost_attempts = [each for each in range(min(folders), task.attempt + 1) if each not in complete]
    latest = max(folders)
    found.is_undeclared = layout.UNDECLARED_MARKER in folders[latest]
    in_use = (entries for attempt, entries in folders.items() if attempt in {task.attempt, found.attempt})
    found.path_changed = any(layout.MOVED_MARKER in entries for entries in in_use)
    if layout.BUSY_MARKER in folders[latest]:
        with suppress(NotFound):
            async for entry in files.ls(f"{_folder(root, task, latest)}/{layout.BUSY_MARKER}"):
                found.busy_file = unquote(entry.name)
    return found


@asynccontextmanager
async def spares_in_place(
    files: AsyncFiles, root: str, tasks: Sequence[Task | TaskDetail]
) -> AsyncIterator[None]:
    """Make each task's spare its newest checkpoint, and undo that if the block fails. Raises Conflict."""
    renames = []
    for task in tasks:
        newest, spare = _newest_and_spare(await _read_folders(files, root, task))
        if newest and not spare:
            raise Conflict(f"task {task.id} has no spare checkpoint; a plain retry resumes from its only one")
        if newest:
            renames.append((_folder(root, task, newest.attempt), newest.entry.name, layout.REJECTED_FILE))
        if spare and spare.entry.name != layout.CHECKPOINT_FILE:
            renames.append((_folder(root, task, spare.attempt), spare.entry.name, layout.CHECKPOINT_FILE))
    if not renames:
        raise Conflict(f"task {tasks[0].id} has no checkpoint; a plain retry starts it from scratch")
    async with AsyncExitStack() as undo:
        for folder, old, new in renames:
            await files.mv(f"{folder}/{old}", f"{folder}/{new}")
            undo.push_async_callback(files.mv, f"{folder}/{new}", f"{folder}/{old}")
        yield
        undo.pop_all()


async def _packs_size_bytes(files: AsyncFiles, folder: str) -> int:
    """Return the size of the packs of the newest checkpoint in a folder."""
    with suppress(NotFound):  # It has no data, is a tar archive, or was replaced just now.
        index = await files.status(f"{folder}/{layout.CHECKPOINT_FILE}")
        return (await files.status(layout.packs_folder(folder, index.sha256))).size_bytes
    return 0


def _folder(root: str, task: Task | TaskDetail, attempt: int) -> str:
    """Return the checkpoint folder of an attempt."""
    return f"{layout.task_folder(root, task.id)}/{attempt}/{layout.CHECKPOINT_FOLDER}"


async def _read_folders(files: AsyncFiles, root: str, task: Task | TaskDetail) -> Folders:
    """List the checkpoint folder of each attempt that has one."""
    folders: Folders = {}

    async def read(attempt: int) -> None:
        with suppress(NotFound):
            folders[attempt] = {entry.name: entry async for entry in files.ls(_folder(root, task, attempt))}

    attempts = range(1, task.attempt + 1)
    for at in range(0, len(attempts), WINDOW):
        await gather(map(read, attempts[at : at + WINDOW]))
    return folders


def _newest_and_spare(folders: Folders) -> tuple[_Archive | None, _Archive | None]:
    """Return the newest checkpoint archive, and the one to fall back to."""
    archives = [
        _Archive(attempt, folders[attempt][name])
        for attempt in sorted(folders, reverse=True)
        for name in (layout.CHECKPOINT_FILE, layout.SPARE_FILE)
        if name in folders[attempt]
    ]
    newest = next((each for each in archives if each.entry.name == layout.CHECKPOINT_FILE), None)
    spare = next((each for each in archives if each is not newest), None)
    return newest, spare
