"""Leaves out the items of an array that have succeeded earlier, with today's recipe except for the script.

For items with an output folder, the folder's records decide (`batches.py`). Otherwise the earlier job does.
The new job's manifest names the reused tasks, so a later job can reuse them in turn.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any

import msgspec

from raftos.client.core import Core
from raftos.client.files import AsyncFiles
from raftos.client.jobs.batches import Selection
from raftos.client.jobs.owners import Owner
from raftos.client.jobs.stored_files import path_of
from raftos.client.jobs.stored_inputs import FixedJob, add_content, with_manifest
from raftos.client.jobs.stored_outputs import output_names, with_lost_outputs
from raftos.client.jobs.submission import with_reused_jobs
from raftos.client.tasks import AsyncTasks
from raftos.client.tasks.output import ENDED
from raftos.common.textinput import warn
from raftos.common.wording import first_names
from raftos.errors import Conflict, InvalidInput, NotFound
from raftos.launcher import layout
from raftos.state.domains.tasks.job_commands import default_name
from raftos.state.domains.tasks.pipeline_types import ComparedVariables, CompareVariables, variables_digest
from raftos.state.domains.tasks.types import MAX_COMMAND_CHARACTERS, TaskDetail

_MAX_NAMED = 3
_IDLE_ARGUMENTS = ("name", "team", "key", "after", "priority", "access", "lost_after_s")
"""The options that still apply if no item runs."""


class Reused(msgspec.Struct, frozen=True):
    """The staged record of a job that reuses tasks. Without items, a task's key is its index."""

    tasks: dict[str, str]
    count: int | None
    """The size of the whole array; None if it has items."""
    is_complete: bool = False
    """Whether all are reused. The job is then one task that does nothing."""
    output_to: str | None = None
    outputs: dict[str, list[str]] = {}
    """What each task of a count has stored in `output_to`. The task's own folder expires before that one."""
    scripts: dict[str, str] = {}
    """The digest of the script of each job whose tasks it reuses, unless the folder's records have that."""


class StoredJob:
    """Reads the staged files of a submitted job. Raises InvalidInput, NotFound, Conflict."""

    def __init__(self, files: AsyncFiles, shown: TaskDetail) -> None:
        if shown.job is None:
            raise InvalidInput(f"task {shown.id} is not a job of `raftos run`")
        self._files = files
        self.job = shown.job
        self.shown = shown

    async def reused(self) -> Reused | None:
        sha256 = (await self.read(self.job.manifest.rpartition("/")[2])).get("reused")
        return msgspec.convert(await self.read(sha256), Reused) if sha256 else None

    async def read(self, sha256: str) -> Any:
        try:
            encoded = await self._files.cat(f"{self.job.folder}/{sha256}")
        except NotFound:
            raise NotFound(f"the files of job {self.shown.id} have expired or were deleted") from None
        if hashlib.sha256(encoded).hexdigest() != sha256:
            raise Conflict(f"a file of job {self.shown.id} was changed after it was staged")
        return json.loads(encoded)


def step_name_of(trigger: str) -> str:
    """Return the name of the step that runs a trigger's script. A step's name has at most 40 characters."""
    return trigger[:40]


async def find_job(tasks: AsyncTasks, text: str, owner: Owner) -> TaskDetail:
    """Return the owner's ended submission with this id, or its latest job or step with this name."""
    if not (text.isascii() and text.isdigit()):
        jobs = await tasks.submissions(kind="job", name=text, limit=1_000, with_archived=True)
        steps = await tasks.submissions(kind="step", name=step_name_of(text), limit=1_000, with_archived=True)
        ids = [row.id for row in (*jobs, *steps) if row.owner == owner.name]
        if not ids:
            holder = f"the team {owner.name} has" if owner.is_team else "you have"
            raise InvalidInput(f"{holder} no job named {text!r} to reuse; `raftos task ls` lists the names")
        text = max(ids, key=int)
    earlier = await tasks.show(text)
    _require_owner(earlier, owner)
    if earlier.state not in ENDED:
        raise Conflict(f"job {earlier.id} has not ended; wait for it or cancel it, and then reuse it")
    return earlier


def _require_owner(earlier: TaskDetail, owner: Owner) -> None:
    """Reject another owner's job. Those who can read the new job could not read the reused results."""
    team = earlier.owner if (earlier.principal or "").startswith("team:") else None
    if team != owner.team:
        remedy = f"give --team {team}" if team else "omit --team"
        raise InvalidInput(f"job {earlier.id} belongs to {earlier.owner!r}; {remedy}, or omit --reuse")
    if earlier.owner != owner.name:
        raise InvalidInput(f"job {earlier.id} belongs to {earlier.owner!r}; omit --reuse")


def count_of(arguments: Mapping[str, Any]) -> int | None:
    """Return the size of an array without items. Raises InvalidInput if a job's tasks cannot be reused."""
    items = arguments.get("items")
    count: int | None = None if items else arguments.get("count")
    if not (items or count) or arguments.get("together", 1) > 1:
        raise InvalidInput("--reuse needs independent tasks, from --each, --each-file or --count")
    return count


async def reusable(
    core: Core, tasks: AsyncTasks, earlier: StoredJob, arguments: Mapping[str, Any], today: Selection
) -> Reused:
    """Return the tasks of an earlier job that stand for those of a new one."""
    count = count_of(arguments)
    if today.plan:
        return Reused(dict(today.kept), count)
    folder = arguments.get("output_to") and path_of(arguments["output_to"])
    record = await earlier.reused()
    done, attempts = await _succeeded(tasks, earlier, record, count)
    recipe = earlier.job.recipe
    difference = await _difference(core, earlier, record, arguments, today)
    if difference is None and folder and folder != (record.output_to if record else earlier.shown.output_to):
        difference = f"did not store its outputs in {folder}"
    if difference or recipe is None:
        warn(f"job {earlier.shown.id} {difference}, so all items run")
        return Reused({}, count, output_to=folder)
    old = await earlier.read(recipe.inputs) if recipe.inputs else {}
    new = dict(zip(today.found.items, today.digests, strict=True)) or dict.fromkeys(done, "")
    reused = {key: done[key] for key in new if key in done and old.get(key, "") == new[key]}
    outputs: dict[str, list[str]] = {}
    if reused and folder:
        known = (record.outputs if record else {}) | await output_names(core, attempts)
        outputs = {task: known.get(task, []) for task in reused.values()}
        if lost := await with_lost_outputs(core, outputs, folder):
            # Without an item, nothing shows that a rerun may replace what is left of a task's outputs.
            names = first_names(sorted(lost), _MAX_NAMED)
            warn(f"{folder} no longer has all outputs of task {names}, so all tasks run")
            return Reused({}, count, output_to=folder)
    scripts = {**(record.scripts if record else {}), earlier.shown.id: recipe.script}
    jobs = [task.partition(".")[0] for task in reused.values()]
    if outdated := sum(scripts.get(job) != today.recipe.script for job in jobs):
        warn(
            f"{outdated:,} of the reused tasks ran an earlier script; to run them with this one, omit --reuse"
        )
    scripts = {job: scripts[job] for job in jobs if job in scripts}
    return Reused(reused, count, output_to=folder, outputs=outputs, scripts=scripts)


async def _difference(
    core: Core, earlier: StoredJob, record: Reused | None, arguments: Mapping[str, Any], today: Selection
) -> str | None:
    """Return how an earlier job differs in more than the contents of its script; None if it does not."""
    old = earlier.job.recipe
    new = today.recipe
    if old is None:
        return "has no recorded recipe"
    if old.script != new.script and old.project not in {"", new.project}:
        return f"ran {old.project!r}, and not {new.project!r}"
    if old.libraries != new.libraries:
        return "had other project files or libraries"
    if old.settings != new.settings:
        return "had another script, or other arguments, secrets or shared inputs"
    # A job that runs nothing has no variables, but the jobs that it reuses have.
    witness = next(iter(record.tasks.values()), None) if record and record.is_complete else earlier.shown.id
    query = CompareVariables(witness or earlier.shown.id, variables_digest(arguments.get("env") or {}))
    try:
        return None if (await core.query(query, ComparedVariables)).is_equal else "had other variables"
    except NotFound:
        return "has expired tasks"


async def _succeeded(
    tasks: AsyncTasks, job: StoredJob, record: Reused | None, count: int | None
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the tasks that have succeeded in a job or that it has reused, by item or index.

    Also returns the folder of each accepted attempt of its own, by task.
    """
    earlier = job.shown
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
            attempts[task.id] = f"{layout.task_folder(job.job.root, task.id)}/{task.attempt}"
        else:
            unsuccessful.add(key)  # An item can be listed twice.
    return {key: task for key, task in done.items() if key not in unsuccessful}, attempts


def without(job: FixedJob, record: Reused) -> tuple[FixedJob, Reused]:
    """Return the job that runs all tasks but the reused ones, and its staged record."""
    items = job.arguments.get("items")
    keys = items or [str(at) for at in range(record.count or 0)]
    left = [key for key in keys if key not in record.tasks]
    if not left:
        record = msgspec.structs.replace(record, is_complete=True)
        return idle_job(job.arguments, record), record
    contents = dict(job.contents)
    env = {layout.REUSED_VARIABLE: add_content(contents, [record.tasks.get(key) for key in keys])}
    manifest = {**job.manifest, "reused": add_content(contents, record)}
    arguments = with_manifest(job.arguments, add_content(contents, manifest), env)
    if not items:
        arguments = with_reused_jobs(arguments, record.tasks.values())
    arguments |= {"items": left} if items else {"count": len(left)}
    return FixedJob(arguments, manifest, contents), record


def idle_job(arguments: Mapping[str, Any], record: Reused) -> FixedJob:
    """Return a job that only succeeds, so that a run without work has an id to wait for, fetch and reuse."""
    contents: dict[str, bytes] = {}
    reused = add_content(contents, record)
    manifest = layout.Manifest(
        files={}, shards=[], environment={}, python=False, keep_logs=False, reused=reused
    )
    kept = {name: arguments[name] for name in _IDLE_ARGUMENTS if name in arguments}
    kept |= {"argv": (*arguments["argv"][:2], "true"), "needs": {"cpu": 0}}
    kept["name"] = arguments["name"] or default_name(tuple(arguments["argv"]))
    kept["where"] = {layout.LAUNCHER_LABEL: "yes"}
    env = {layout.REUSED_VARIABLE: add_content(contents, [None])}  # It tells `fetch` to read the record.
    return FixedJob(with_manifest(kept, add_content(contents, manifest), env), manifest, contents)
