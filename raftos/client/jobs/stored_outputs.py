"""Finds the successful tasks whose outputs are no longer in their `output_to` folder, so they must run again.

A user's edit of an output stays. Another task's file of that name is the result of another input.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from raftos.client.core import Core
from raftos.client.jobs.stored_files import walk
from raftos.errors import NotFound
from raftos.state.domains.files import Found
from raftos.state.domains.tasks.output_types import writer_in
from raftos.state.domains.tasks.spec import name_of


async def output_names(core: Core, attempts: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the names of each task's outputs. `attempts` has the folder of its accepted attempt."""
    names: dict[str, list[str]] = {task: [] for task in attempts}
    tasks = {f"{folder}/output": task for task, folder in attempts.items()}
    for job_folder in {folder.rsplit("/", 2)[0] for folder in attempts.values()}:
        for found in await _files_in(core, job_folder):
            parts = found.name.split("/")  # TASK/ATTEMPT/output/NAME
            task = tasks.get("/".join([job_folder, *parts[:3]]))
            if task is not None:
                names[task].append("/".join(parts[3:]))
    return names


async def with_lost_outputs(core: Core, names: Mapping[str, Sequence[str]], folder: str) -> set[str]:
    """Return the tasks of which an output is missing from `folder`, or was replaced by another task."""
    if not any(names.values()):
        return set()
    stored = {found.name: found for found in await _files_in(core, folder)}
    return {task for task, own in names.items() if any(_is_lost(stored.get(name), task) for name in own)}


def _is_lost(found: Found | None, task: str) -> bool:
    if found is None:
        return True
    writer = writer_in(found.headers)
    return writer is not None and name_of(writer.task) != task


async def _files_in(core: Core, folder: str) -> list[Found]:
    with suppress(NotFound):
        return [found for found in await walk(core, folder, deep=True) if found.version]
    return []
