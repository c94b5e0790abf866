"""Finds the successful tasks whose outputs are no longer in their `output_to` folder, so they must run again.

A user's edit of an output stays. Another task's file of that name is the result of another input.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from raftos.client.core import Core
from raftos.client.jobs.stored_files import walk
from raftos.client.tasks.arrays import split_array
from raftos.errors import NotEnabled, NotFound
from raftos.state.domains.files import Found
from raftos.state.domains.tasks.pipeline_types import FindWriters, ResultWriter, ResultWriters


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


async def writers_of(core: Core, folder: str, names: Sequence[str]) -> dict[str, ResultWriter]:
    """Return who has stored each of these files in a folder. Missing files are left out."""
    writers: dict[str, ResultWriter] = {}
    for _, part in split_array(None, names) if names else ():
        found = await core.query(FindWriters(folder, part), ResultWriters)
        writers |= {name: writer for name, writer in zip(part, found.items, strict=True) if writer}
    return writers


async def with_lost_outputs(core: Core, names: Mapping[str, Sequence[str]], folder: str) -> set[str]:
    """Return the tasks of which an output is missing from `folder`, or was replaced by another task."""
    try:
        writers = await writers_of(core, folder, [name for own in names.values() for name in own])
    except NotEnabled:  # During a rolling upgrade, they run again.
        writers = {}
    return {task for task, own in names.items() if any(_is_lost(writers.get(name), task) for name in own)}


def _is_lost(writer: ResultWriter | None, task: str) -> bool:
    return writer is None or writer.task not in {"", task}


async def _files_in(core: Core, folder: str) -> list[Found]:
    with suppress(NotFound):
        return [found for found in (await walk(core, folder, deep=True)).items if found.version]
    return []
