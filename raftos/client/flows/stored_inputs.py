"""Fixes the versions of a run's stored inputs, and its place in its output folders, when it is submitted."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace as replace_fields
from pathlib import Path

import msgspec
from msgspec.structs import replace

from raftos.client.core import Core
from raftos.client.flows.plans import CAUSE_VARIABLE, DATA_VARIABLE
from raftos.client.flows.records import Manifest, PlannedStep
from raftos.client.flows.submission import passed_values
from raftos.client.jobs.batches import Draft, Selection, select
from raftos.client.jobs.owners import Owner
from raftos.client.jobs.plans import MAX_NAMED
from raftos.client.jobs.stored_inputs import add_inputs, find_inputs, fix_versions, no_match, versions_in
from raftos.errors import Denied, InvalidInput
from raftos.state.domains.tasks.job_types import Recipe
from raftos.state.domains.tasks.pipeline_types import digest_of
from raftos.state.domains.triggers.types import WATCH_CAUSE, Changes


@contextmanager
def _naming(step: PlannedStep) -> Iterator[None]:
    """Name a flow's step in the errors about its inputs."""
    try:
        yield
    except (InvalidInput, Denied) as error:
        if step.is_plain_job:
            raise
        raise type(error)(f"step {step.name}: {error.message}") from error


async def check_inputs(core: Core, manifest: Manifest, *, may_be_empty: bool) -> None:
    """Raise InvalidInput or Denied if a step's stored inputs are missing or cannot be read."""
    for step in manifest.steps:
        if step.stored:
            with _naming(step):
                found = await find_inputs(core, step.stored, step.arguments)
                if step.stored.each_file and not (found.items or may_be_empty):
                    raise no_match(step.stored.each_file)


async def fix_steps(
    core: Core, manifest: Manifest, owner: Owner, *, may_be_empty: bool
) -> tuple[Manifest, dict[str, bytes | Path]]:
    """Return the manifest with today's versions, and the further files to stage.

    With `may_be_empty`, a step whose `each_file` has no match gets no tasks. Raises InvalidInput, Denied.
    """
    steps = []
    contents: dict[str, bytes] = {}
    for step in manifest.steps:
        draft = replace_fields(_draft_of(step, manifest.name, owner), may_be_empty=may_be_empty)
        with _naming(step):
            selection = await select(core, draft)
        steps.append(_fixed_step(step, selection, contents))
    return replace(manifest, steps=steps), {**contents}


def _draft_of(step: PlannedStep, flow: str, owner: Owner) -> Draft:
    if not step.is_plain_job:
        # A step also reads the outputs of other steps, so its recipe must not match that of a job.
        name = "".join(each if each.isprintable() else " " for each in f"{flow}/{step.name}")
        return Draft(
            name=name,
            owner=owner,
            arguments=step.arguments,
            recipe=Recipe(settings=step.digest),
            stored=step.stored,
            script_sha256=step.script_sha256,
            local_inputs=dict(zip(step.arguments.get("items", ()), step.item_digests, strict=False)),
            uses_position=bool(step.stored and step.stored.each_file and step.stored.uses_position),
        )
    assert step.stored is not None
    is_watching = step.updates and os.environ.get(CAUSE_VARIABLE) == WATCH_CAUSE
    changes = msgspec.json.decode(os.environ[DATA_VARIABLE], type=Changes) if is_watching else Changes()
    return Draft(
        name=flow,
        owner=owner,
        arguments={**step.arguments, "env": step.arguments.get("env", {}) | passed_values(step)},
        recipe=step.recipe or Recipe(settings=step.digest),
        stored=step.stored,
        script_sha256=step.script_sha256,
        uses_position=step.stored.uses_position,
        mode="update" if step.updates else "all",
        changed_paths=changes.paths,
        retries_failures=not is_watching,
    )


def _fixed_step(step: PlannedStep, selection: Selection, contents: dict[str, bytes]) -> PlannedStep:
    """Return a step with its versions, which its digests include, so that a changed input runs again."""
    step = replace(step, batch=selection.batch, recipe=selection.recipe)
    if step.stored is None:
        return step
    plan = selection.plan
    found = selection.found.only(plan.due) if plan else selection.found
    digests = dict(zip(selection.found.items, selection.digests, strict=True))
    job = fix_versions(step.stored, step.arguments, found)
    contents.update(job.contents)
    own = {item: digests[item] for item in found.items}
    return replace(
        step,
        stored=None,
        each_file=step.stored.each_file or "",
        arguments=job.arguments,
        count=len(found.items) if step.stored.each_file else step.count,
        recipe=add_inputs(selection.recipe, own, contents),
        plan=plan and replace(plan, due=[], unrecorded=plan.unrecorded[:MAX_NAMED]),
        digest=digest_of(step.digest, versions_in(found.shared)),
        item_digests=tuple(digest_of(item, own[item]) for item in found.items),
    )
