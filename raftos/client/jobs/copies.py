"""Prepares the copy of a task by the rules of a new submission. A member runs this for the dashboard.

A copy keeps the original's local files. It lists its stored inputs again, so it gets a new place among the
runs of its output folder.
"""

from __future__ import annotations

import asyncio
import re
import shlex
from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from raftos.client.core import Core
from raftos.client.jobs.batches import Draft, Selection, preview, select
from raftos.client.jobs.owners import Owners
from raftos.client.jobs.recipes import settings_digest
from raftos.client.jobs.stored_inputs import StoredRequest, add_inputs, fix_versions
from raftos.client.jobs.team_use import check_team_use
from raftos.client.tasks.template import compile_command
from raftos.errors import Conflict, InvalidInput
from raftos.launcher import layout
from raftos.rpc.jobs import PrepareCopy, PreparedCopy
from raftos.state.domains.files.origin_types import input_of
from raftos.state.domains.tasks import job_commands
from raftos.state.domains.tasks.job_types import Job, Recipe
from raftos.state.domains.tasks.pipeline_types import digest_of
from raftos.state.domains.tasks.spec import MAX_COUNT, REUSED_JOBS_VARIABLE, Spec
from raftos.state.domains.tasks.types import Show, TaskDetail

_PLAIN_WORDS = re.compile(r"(?:[\w@%+=:,./ -]|\{\}|'[^']*')+")
"""A line that a shell would only split into words."""
_REUSE_VARIABLES = frozenset({REUSED_JOBS_VARIABLE, layout.REUSED_VARIABLE})
"""They name the earlier tasks that stand for the items which the original has skipped."""


async def prepare_copy(core: Core, request: PrepareCopy) -> PreparedCopy:
    """Return what to submit. Raises InvalidInput, Denied, NotFound, Conflict."""
    original = await core.query(Show(request.id), TaskDetail)
    spec = request.spec
    if spec.job and spec.job.is_driver:
        if request.command is not None:
            raise InvalidInput("this task submits other work, so its command cannot change")
        return PreparedCopy(spec)
    template = None if request.command is None else _words_of(request.command, spec)
    manifest = _manifest_of(request) if spec.job else None
    if spec.job and manifest and (spec.job.each_file or "stored" in manifest):
        stored = _request_of(manifest, original, template)
        spec = _with_program(spec, template, has_items=bool(request.items or stored.each_file))
        return await _with_todays_inputs(core, replace(request, spec=spec), original, stored)
    if template:
        compile_command(template, request.items, quote="always")
    return PreparedCopy(_with_program(spec, template, has_items=bool(request.items)), [*request.items])


def _words_of(line: str, spec: Spec) -> tuple[str, ...]:
    """Return an edited command. It needs no shell if only its plain arguments have changed."""
    if not line.strip():
        raise InvalidInput("the command is empty")
    words = tuple(shlex.split(line)) if _PLAIN_WORDS.fullmatch(line) else ()
    has_same_program = bool(words) and words[:1] == job_commands.program_in(spec.argv)[:1]
    return words if has_same_program else ("sh", "-c", line)


def _with_program(spec: Spec, template: Sequence[str] | None, *, has_items: bool) -> Spec:
    """Return a spec with this command, in which no item is shell code, and with its job's launcher."""
    program = template or job_commands.program_in(spec.argv)
    if template and has_items:
        program = compile_command(template, (), quote="always")
    return replace(spec, argv=job_commands.encode(spec.job, program) if spec.job else tuple(program))


def _manifest_of(request: PrepareCopy) -> layout.Manifest:
    try:
        return msgspec.convert(request.manifest, layout.Manifest)
    except msgspec.ValidationError as error:
        raise InvalidInput(f"the job's manifest is malformed: {error}") from error


def _request_of(
    manifest: layout.Manifest, original: TaskDetail, template: Sequence[str] | None
) -> StoredRequest:
    """Return the stored inputs as the original's submitter has named them. Raises Conflict."""
    if "stored" not in manifest:
        raise Conflict(f"job {original.id} had no item to run, so it has no script; copy an earlier run")
    named = manifest["stored"].get("named")
    if named is None:
        raise Conflict(
            f"job {original.id} is from before 0.13.0, and has no record of its --exclude patterns; "
            "submit it again with `raftos run`"
        )
    return StoredRequest(
        paths=tuple(named["paths"]),
        each_file=named["each_file"],
        exclude=tuple(named["exclude"]),
        manifest={name: value for name, value in manifest.items() if name not in {"stored", "reused"}},
        template=tuple(template or named["template"]),
        uses_position=named["uses_position"],
    )


async def _with_todays_inputs(
    core: Core, request: PrepareCopy, original: TaskDetail, stored: StoredRequest
) -> PreparedCopy:
    draft = await _draft_of(core, request, original, stored)
    if draft.owner.is_team:
        await check_team_use(core, draft.owner.name, request.spec, stored)
    count = len(_due(await preview(core, draft)))
    if count > MAX_COUNT:
        raise InvalidInput(f"the copy has {count:,} items, and at most {MAX_COUNT:,} fit; use `raftos run`")
    selection = await select(core, draft)
    if selection.plan and not selection.plan.due:
        return PreparedCopy(None)
    found = selection.found.only(_due(selection))
    fixed = await asyncio.to_thread(fix_versions, stored, draft.arguments, found)
    digests = dict(zip(selection.found.items, selection.digests, strict=True))
    argv = fixed.arguments["argv"]
    job = Job(
        argv[1],
        each_file=stored.each_file or "",
        script_sha256=draft.script_sha256,
        recipe=add_inputs(selection.recipe, {item: digests[item] for item in found.items}, fixed.contents),
        batch=selection.batch,
    )
    spec = replace(request.spec, argv=argv, env=fixed.arguments["env"], job=job)
    contents = {name: content.decode() for name, content in fixed.contents.items()}
    return PreparedCopy(spec, [*found.items], contents)


def _due(selection: Selection) -> Sequence[str]:
    return selection.plan.due if selection.plan else selection.found.items


async def _draft_of(core: Core, request: PrepareCopy, original: TaskDetail, stored: StoredRequest) -> Draft:
    job = original.job
    if job is None:
        raise InvalidInput(f"task {original.id} is no job, so it has no stored inputs")
    name = request.name or original.name
    is_update = bool(job.batch and job.batch.mode == "update" and request.spec.output_to)
    shards = stored.manifest["shards"]
    return Draft(
        name=job.batch.name if job.batch and name == original.name else name,
        owner=await Owners(core).of_submission(request.team),
        arguments=_arguments_of(request, stored),
        recipe=_recipe_of(job, request.spec, stored.manifest),
        stored=stored,
        script_sha256=job.script_sha256,
        # An item's local files are in the shards, whose digest therefore changes with them.
        local_inputs=dict.fromkeys(request.items, digest_of(shards)) if shards else {},
        uses_position=stored.uses_position,
        mode="update" if is_update and original.item is None else "all",
        changed_paths=[input_of(original.item)] if original.item and stored.each_file else None,
    )


def _arguments_of(request: PrepareCopy, stored: StoredRequest) -> dict[str, Any]:
    """Return those arguments of `tasks.submit` on which the inputs and the recipe depend."""
    spec = request.spec
    return {
        "argv": spec.argv,
        "env": {name: value for name, value in spec.env.items() if name not in _REUSE_VARIABLES},
        "items": () if stored.each_file else request.items,
        "together": request.together,
        "output_to": spec.output_to,
        "secrets": [f"{name}={variable}" for variable, name in spec.secrets.items()],
        "secret_files": [f"{name}={path}" for path, name in spec.secret_files.items()],
    }


def _recipe_of(job: Job, spec: Spec, manifest: dict[str, Any]) -> Recipe:
    """Return the original's code with the copy's settings."""
    shared = dict(manifest["files"])
    scripts = [name for name, (sha256, _) in shared.items() if sha256 and sha256 == job.script_sha256]
    if scripts:
        del shared[scripts[0]]
    # A flow's step has one digest for everything.
    has_code = job.recipe is not None and bool(job.recipe.script)
    code = job.recipe if job.recipe and has_code else Recipe(script=digest_of(manifest))
    return replace(code, settings=settings_digest(spec, shared, manifest.get("directory")), inputs="")
