"""Fixes the versions of the stored inputs of a run's steps, all when the run is submitted."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from raftos.client.core import Core
from raftos.client.flows.definition import digest_of
from raftos.client.flows.records import Manifest, PlannedStep
from raftos.client.jobs.stored_inputs import FixedJob, StoredRequest, fix_versions, no_match, versions_in
from raftos.errors import Denied, InvalidInput


async def fix_steps(
    core: Core, manifest: Manifest, *, may_be_empty: bool
) -> tuple[Manifest, dict[str, bytes | Path]]:
    """Return the manifest with today's versions, and the further files to stage.

    With `may_be_empty`, a step whose `each_file` has no match gets no tasks. Raises InvalidInput, Denied.
    """
    steps = []
    contents: dict[str, bytes | Path] = {}
    for step in manifest.steps:
        if step.stored is None:
            steps.append(step)
            continue
        try:
            job = await fix_versions(core, step.stored, step.arguments)
            if step.stored.each_file and not (job.own or may_be_empty):
                raise no_match(step.stored.each_file)
        except (InvalidInput, Denied) as error:
            if step.is_plain_job:
                raise
            raise type(error)(f"step {step.name}: {error.message}") from error
        steps.append(_fixed_step(step, step.stored, job))
        contents.update(job.contents)
    return replace(manifest, steps=steps), contents


def _fixed_step(step: PlannedStep, request: StoredRequest, job: FixedJob) -> PlannedStep:
    """Return a step with its versions, which its digests include, so that a changed input runs again."""
    items = job.arguments.get("items", ())
    if request.each_file is None:
        count = step.count
        known: list[object] = [*step.item_digests]
    else:
        count = len(items)
        known = [(at, count) if request.uses_position else None for at in range(count)]
    return replace(
        step,
        stored=None,
        arguments=job.arguments,
        count=count,
        digest=digest_of(step.digest, versions_in(job.shared)),
        item_digests=tuple(
            digest_of(item, before, versions_in(job.own.get(item, {})))
            for item, before in zip(items, known, strict=True)
        ),
    )
