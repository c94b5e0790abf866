"""Finds a task's stored checkpoint, from the folders that its launchers have left."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from raftos.client.files import AsyncFiles
from raftos.client.tasks.output import WINDOW, gather
from raftos.errors import NotFound
from raftos.launcher import layout
from raftos.state.domains.tasks.types import TaskDetail


class StoredCheckpoint(msgspec.Struct):
    """The checkpoint that a task's next attempt would get; `attempt` is None if none is stored.

    `lost_attempts` ended without storing their last checkpoint, or on a node before 0.8.0.
    """

    attempt: int | None = None
    size_bytes: int = 0
    stored_ms: int = 0
    lost_attempts: list[int] = []


async def find_checkpoint(files: AsyncFiles, task: TaskDetail) -> StoredCheckpoint | None:
    folder = layout.task_folder(layout.root_of(task.argv[1]), task.id)
    found = StoredCheckpoint()
    with_folder: set[int] = set()
    complete: set[int] = set()

    async def read(attempt: int) -> None:
        with suppress(NotFound):
            async for entry in files.ls(f"{folder}/{attempt}/{layout.CHECKPOINT_FOLDER}"):
                if entry.name == layout.FINAL_MARKER:
                    complete.add(attempt)
                elif entry.name == layout.CHECKPOINT_FILE and attempt > (found.attempt or 0):
                    found.attempt = attempt
                    found.size_bytes = entry.size_bytes
                    found.stored_ms = entry.modified_ms
            with_folder.add(attempt)

    attempts = range(1, task.attempt + 1)
    for at in range(0, len(attempts), WINDOW):
        await gather(map(read, attempts[at : at + WINDOW]))
    if not with_folder:
        return None
    if task.state in {"assigned", "running", "succeeded"}:
        complete.add(task.attempt)
    found.lost_attempts = [each for each in attempts if each >= min(with_folder) and each not in complete]
    return found
