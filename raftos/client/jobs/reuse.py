"""Leaves out the items of an array that have succeeded in an earlier job, with the same inputs of their own.

The new job's manifest names the reused tasks, so a later job can reuse them in turn.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from raftos.client.core import Core
from raftos.client.files import AsyncFiles
from raftos.client.jobs.owners import Owner
from raftos.client.jobs.stored_inputs import FixedJob, add_content, versions_in, with_manifest
from raftos.client.jobs.stored_outputs import output_names, with_lost_outputs
from raftos.client.jobs.submission import with_reused_jobs
from raftos.client.tasks import AsyncTasks
from raftos.client.tasks.output import ENDED
from raftos.common.textinput import warn
from raftos.common.wording import first_names
from raftos.errors import Conflict, InvalidInput, NotFound
from raftos.launcher import layout
from raftos.state.domains.tasks.types import MAX_COMMAND_CHARACTERS, TaskDetail

_MAX_NAMED = 3
_IDLE_ARGUMENTS = ("name", "team", "key", "after", "priority", "access", "lost_after_s")
"""The options that still apply if every item is reused."""


class Inputs(msgspec.Struct, frozen=True):
    """What identifies the bytes of a job's inputs, by their names in the task."""

    local: dict[str, str]
    stored: dict[str, str]
    by_item: dict[str, dict[str, str]]
    output_to: str | None


class Reused(msgspec.Struct, frozen=True):
    """The staged record of a job that reuses tasks. Without items, a task's key is its index."""

    tasks: dict[str, str]
    count: int | None
    """The size of the whole array; None if it has items."""
    inputs: Inputs
    is_complete: bool
    """Whether all are reused. The job is then one task that does nothing."""
    outputs: dict[str, list[str]] = {}
    """What each task has stored in `inputs.output_to`. The task's own folder expires before that one."""


class Remainder(NamedTuple):
    """The job that runs the other items."""

    arguments: dict[str, Any]
    contents: dict[str, bytes]
    reused_count: int
    is_empty: bool


class StoredJob:
    """Reads the staged files of a submitted job. Raises InvalidInput, NotFound, Conflict."""

    def __init__(self, files: AsyncFiles, shown: TaskDetail) -> None:
        if shown.job is None:
            raise InvalidInput(f"task {shown.id} is not a job of `raftos run`")
        self._files = files
        self._folder, _, self._sha256 = shown.job.manifest.rpartition("/")
        self.root = shown.job.root
        self.shown = shown

    async def reused(self) -> Reused | None:
        sha256 = (await self._read(self._sha256)).get("reused")
        return msgspec.convert(await self._read(sha256), Reused) if sha256 else None

    async def inputs(self) -> Inputs:
        manifest = await self._read(self._sha256)
        stored = manifest.get("stored", {})
        local_own: dict[str, layout.FileTable] = {}
        stored_own: dict[str, layout.StoredTable] = {}
        for sha256 in manifest["shards"]:
            local_own |= await self._read(sha256)
        for sha256 in stored.get("shards", ()):
            stored_own |= await self._read(sha256)
        shared = await self._read(stored["shared"]) if stored.get("shared") else {}
        return _inputs_of(manifest, local_own, shared, stored_own)

    async def _read(self, sha256: str) -> Any:
        try:
            encoded = await self._files.cat(f"{self._folder}/{sha256}")
        except NotFound:
            raise NotFound(f"the files of job {self.shown.id} have expired or were deleted") from None
        if hashlib.sha256(encoded).hexdigest() != sha256:
            raise Conflict(f"a file of job {self.shown.id} was changed after it was staged")
        return json.loads(encoded)


def step_name_of(trigger: str) -> str:
    """Return the name of the step that runs a trigger's script. A step's name has at most 40 characters."""
    return trigger[:40]


async def find_job(tasks: AsyncTasks, text: str, owner: Owner) -> TaskDetail:
    """Return the submission with this id, or the owner's latest job or step with this name."""
    if text.isascii() and text.isdigit():
        return _unless_mixed(await tasks.show(text), owner)
    jobs = await tasks.submissions(kind="job", name=text, limit=1_000, with_archived=True)
    steps = await tasks.submissions(kind="step", name=step_name_of(text), limit=1_000, with_archived=True)
    ids = [row.id for row in (*jobs, *steps) if row.owner == owner.name]
    if not ids:
        holder = f"the team {owner.name} has" if owner.is_team else "you have"
        raise InvalidInput(f"{holder} no job named {text!r} to reuse; `raftos task ls` lists the names")
    return await tasks.show(max(ids, key=int))


def _unless_mixed(earlier: TaskDetail, owner: Owner) -> TaskDetail:
    """Return a job, unless only one of it and the new job is a team's, or they are two teams'.

    Those who can read the new job could not read the reused results.
    """
    team = earlier.owner if (earlier.principal or "").startswith("team:") else None
    if team != owner.team:
        remedy = f"give --team {team}" if team else "omit --team"
        raise InvalidInput(f"job {earlier.id} belongs to {earlier.owner!r}; {remedy}, or omit --reuse")
    return earlier


async def remainder(
    core: Core,
    tasks: AsyncTasks,
    earlier: StoredJob,
    job: FixedJob,
    local_own: Mapping[str, layout.FileTable],
    script: str,
) -> Remainder:
    """Return what is left of a job after `earlier`. `script` is its name in the task."""
    items = job.arguments.get("items")
    count = None if items else job.arguments.get("count")
    if not (items or count) or job.arguments.get("together", 1) > 1:
        raise InvalidInput("--reuse needs independent tasks, from --each, --each-file or --count")
    record = await earlier.reused()
    done, attempts = await _succeeded(tasks, earlier, record, count)
    old = record.inputs if record else await earlier.inputs()
    new = _inputs_of(job.manifest, local_own, job.shared, job.own)
    changed = _changed_shared(old, new)
    if changed:
        warn(f"the shared input {changed[0]!r} has changed since job {earlier.shown.id}, so all items run")
        done = {}
    elif new.output_to not in {None, old.output_to}:
        warn(f"job {earlier.shown.id} did not store its outputs in {new.output_to}, so all items run")
        done = {}
    keys = items or [str(at) for at in range(count or 0)]
    reused = {key: done[key] for key in keys if key in done and old.by_item.get(key) == new.by_item.get(key)}
    outputs: dict[str, list[str]] = {}
    if reused and new.output_to:
        known = (record.outputs if record else {}) | await output_names(core, attempts)
        outputs = {task: known.get(task, []) for task in reused.values()}
        outputs = await _still_stored(core, outputs, new.output_to, has_items=bool(items))
        reused = {key: task for key, task in reused.items() if task in outputs}
    changed = [name for name in _changed(old.local, new.local) if name != script]
    if reused and changed:
        warn(f"the reused tasks ran with an earlier {changed[0]!r}; to run them with this one, omit --reuse")
    left = [key for key in keys if key not in reused]
    contents: dict[str, bytes] = {}
    sha256 = add_content(contents, Reused(reused, count, new, is_complete=not left, outputs=outputs))
    if not left:
        return Remainder(_idle_job(job.arguments, sha256, contents), contents, len(keys), is_empty=True)
    env = {layout.REUSED_VARIABLE: add_content(contents, [reused.get(key) for key in keys])}
    arguments = with_manifest(job.arguments, add_content(contents, {**job.manifest, "reused": sha256}), env)
    arguments = with_reused_jobs(arguments, reused.values())
    arguments |= {"items": left} if items else {"count": len(left)}
    return Remainder(arguments, contents, len(keys) - len(left), is_empty=False)


async def _still_stored(
    core: Core, outputs: dict[str, list[str]], folder: str, *, has_items: bool
) -> dict[str, list[str]]:
    """Return the part of `outputs` whose tasks need not run again to complete the folder."""
    lost = await with_lost_outputs(core, outputs, folder)
    if not lost:
        return outputs
    cause = f"{folder} no longer has all outputs of task {first_names(sorted(lost), _MAX_NAMED)}"
    if not has_items:  # Only an item shows that a rerun may replace what is left of its outputs.
        warn(f"{cause}, so all tasks run")
        return {}
    warn(f"{cause}, which will run again")
    return {task: names for task, names in outputs.items() if task not in lost}


async def _succeeded(
    tasks: AsyncTasks, job: StoredJob, record: Reused | None, count: int | None
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the tasks that have succeeded in a job or that it has reused, by item or index.

    Also returns the folder of each accepted attempt of its own, by task.
    """
    earlier = job.shown
    if earlier.state not in ENDED:
        raise Conflict(f"job {earlier.id} has not ended; wait for it or cancel it, and then reuse it")
    done = dict(record.tasks) if record else {}
    is_idle = record is not None and record.is_complete
    listed = [] if is_idle else [task async for task in tasks.list(submission=earlier.id)]
    items = {task.id: task.item for task in listed}
    has_items = any(item is not None for item in items.values())
    earlier_count = record.count if record else None if has_items else earlier.count
    if earlier_count != count:
        size = "items" if earlier_count is None else f"no items and a count of {earlier_count:,}"
        raise InvalidInput(f"job {earlier.id} has {size}, so this job cannot reuse its tasks")
    shortened = [name for name, item in items.items() if len(item or "") >= MAX_COMMAND_CHARACTERS]
    items |= {task.id: task.item for task in await tasks.show_many(shortened)}
    indexes = [str(at) for at in range(count or 0) if str(at) not in done]
    unsuccessful = set()
    attempts = {}
    for task in listed:
        key = indexes[int(task.id.partition(".")[2] or 1) - 1] if count else items[task.id] or ""
        if task.state == "succeeded":
            done[key] = task.id
            attempts[task.id] = f"{layout.task_folder(job.root, task.id)}/{task.attempt}"
        else:
            unsuccessful.add(key)  # An item can be listed twice.
    return {key: task for key, task in done.items() if key not in unsuccessful}, attempts


def _inputs_of(
    manifest: Mapping[str, Any],
    local_own: Mapping[str, layout.FileTable],
    stored: layout.StoredTable,
    stored_own: Mapping[str, layout.StoredTable],
) -> Inputs:
    by_item = {item: _hashes_in(table) for item, table in local_own.items()}
    for item, table in stored_own.items():
        by_item.setdefault(item, {}).update(versions_in(table))
    return Inputs(_hashes_in(manifest["files"]), versions_in(stored), by_item, manifest.get("output_to"))


def _hashes_in(table: layout.FileTable) -> dict[str, str]:
    return {name: sha256 for name, (sha256, _) in table.items()}


def _changed(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    return sorted(name for name in old.keys() & new.keys() if old[name] != new[name])


def _changed_shared(old: Inputs, new: Inputs) -> list[str]:
    """Return the stored inputs of all tasks that were changed, added or removed.

    With other items, a file can also pass between one item and all tasks. That is no change.
    """
    of_items = {name for job in (old, new) for table in job.by_item.values() for name in table}
    names = (old.stored.keys() | new.stored.keys()) - of_items
    return sorted(name for name in names if old.stored.get(name) != new.stored.get(name))


def _idle_job(arguments: Mapping[str, Any], record: str, contents: dict[str, bytes]) -> dict[str, Any]:
    """Return a job that only succeeds, so that a run without work has an id to wait for, fetch and reuse."""
    from raftos.state.domains.tasks.naming import default_name

    manifest = layout.Manifest(
        files={}, shards=[], environment={}, python=False, keep_logs=False, reused=record
    )
    kept = {name: arguments[name] for name in _IDLE_ARGUMENTS if name in arguments}
    kept |= {"argv": (*arguments["argv"][:2], "true"), "needs": {"cpu": 0}}
    kept["name"] = arguments["name"] or default_name(tuple(arguments["argv"]))
    kept["where"] = {layout.LAUNCHER_LABEL: "yes"}
    env = {layout.REUSED_VARIABLE: add_content(contents, [None])}  # It tells `fetch` to read the record.
    return with_manifest(kept, add_content(contents, manifest), env)
