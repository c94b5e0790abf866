"""Decides which tasks of an earlier run a step can use instead of submitting its own."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from raftos.client.core import Core
from raftos.client.flows.records import DriverSecrets, Manifest, PlannedStep, StepRecord
from raftos.client.flows.status import StatusReader
from raftos.client.jobs.stored_files import path_of
from raftos.client.jobs.stored_outputs import output_names, with_lost_outputs


class EarlierRun:
    def __init__(
        self, core: Core, reader: StatusReader, manifest: Manifest, unchanged_secrets: set[str]
    ) -> None:
        self._core = core
        self._reader = reader
        self._unchanged_secrets = unchanged_secrets
        self._steps = {
            step.name: (step, planned)
            for step, planned in zip(reader.record.steps, manifest.steps, strict=True)
        }

    async def reusable(
        self, run: StatusReader, step: StepRecord, planned: PlannedStep, items: Sequence[str]
    ) -> list[str | None]:
        """Return, for each task that a step of `run` needs, a successful one with the same inputs or None."""
        old, old_plan = self._steps.get(step.name, (None, None))
        if not (old and old_plan and planned.digest and planned.digest == old_plan.digest):
            return []
        if DriverSecrets.of([planned]).names - self._unchanged_secrets:
            return []
        for before in (run.record.steps[at] for at in step.after):
            if before.task or await run.tasks_of(before) != await self._tasks_of(before.name):
                return []
        tasks = await self._reader.tasks_of(old)
        attempts = await self._reader.accepted_attempts(old)
        accepted = set(attempts)
        if folder := planned.arguments.get("output_to"):
            names = await output_names(self._core, attempts)
            accepted -= await with_lost_outputs(self._core, names, path_of(folder))
        if not items or "together" in planned.arguments:  # Tasks that differ by their index belong together.
            is_same = planned.item_digests == old_plan.item_digests and len(accepted) == len(tasks)
            return [*tasks] if is_same else []
        # Items from a result are the same in both runs, because the step that returned them was reused.
        available = defaultdict[str, list[str]](list)
        for digest, task in zip(old_plan.item_digests or items, tasks, strict=False):
            if task in accepted:
                available[digest].insert(0, task)
        return [available[each].pop() if available[each] else None for each in planned.item_digests or items]

    async def _tasks_of(self, name: str) -> Sequence[str]:
        return await self._reader.tasks_of(self._steps[name][0])
