"""The status of a run, from its tasks or, once they have expired, from the results that they saved."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec

from raftos.client.files import AsyncFiles
from raftos.client.flows.records import (
    ACTIVE,
    UNSUCCESSFUL,
    FlowRun,
    FlowStep,
    RunRecord,
    StepRecord,
)
from raftos.client.jobs.outputs import may_have_outputs
from raftos.client.jobs.owners import Owner
from raftos.client.tasks import AsyncTasks
from raftos.client.tasks.output import WINDOW, gather
from raftos.errors import NotFound
from raftos.launcher.layout import RESULT_FILE, STOPPED_FILE, merge_tasks, task_folder, task_ids
from raftos.state.domains.tasks.flow_types import run_state, step_state
from raftos.state.domains.tasks.types import TaskDetail


class StatusReader:
    def __init__(self, files: AsyncFiles, tasks: AsyncTasks, owner: Owner, record: RunRecord) -> None:
        self._files = files
        self._tasks = tasks
        self._root = owner.root
        self._team = owner.team
        self.record = record
        self.details: dict[str, TaskDetail] = {}
        self._steps: dict[str, FlowStep] = {}

    async def read(self) -> FlowRun:
        """Return the run's status.

        After the first call, only the steps that can have changed are read again.
        """
        record = self.record
        due = [step for step in record.steps if self._may_have_changed(step)]
        shown = {each.id: each for each in await self._tasks.show_many([s.task for s in due if s.task])}
        self.details.update(shown)
        for step in due:
            self._steps[step.name] = await self._status(step, shown.get(step.task or ""))
        steps = list(self._steps.values())
        state = run_state([step.state for step in steps])
        return FlowRun(record.id, record.name, record.created_ms, state, steps, team=self._team)

    def can_expand(self, step: StepRecord) -> bool:
        """Whether a step that takes its items from a result can be submitted, as of the last `read`."""
        return bool(step.source) and self.is_due(step)

    def is_due(self, step: StepRecord) -> bool:
        """Whether a step is still to be submitted, and its dependencies and items allow that now."""
        source = self._steps.get(step.source or "")
        has_items = not step.source or bool(source and source.state == "succeeded")
        return (
            has_items
            and not (step.is_submitted or self.record.cancelled)
            and all(self.record.steps[at].is_submitted for at in step.after)
        )

    def _dependencies(self, step: StepRecord) -> Sequence[FlowStep]:
        return [self._steps[self.record.steps[at].name] for at in step.after]

    def _may_have_changed(self, step: StepRecord) -> bool:
        """Whether a step is unread, or is active and waits for no other step."""
        return step.name not in self._steps or (
            self._steps[step.name].state in ACTIVE
            and not any(each.state in ACTIVE for each in self._dependencies(step))
        )

    async def _status(self, step: StepRecord, task: TaskDetail | None) -> FlowStep:
        """Derive a step's status from its task, or from its saved result if the task has expired."""
        dependencies = self._dependencies(step)
        identity = (step.name, [each.name for each in dependencies], step.task)
        if not step.is_submitted:
            if self.record.cancelled:
                return FlowStep(*identity, "cancelled")
            return FlowStep(*identity, "unsubmitted", step.source and f"needs the result of {step.source}")
        if task is None:
            with suppress(NotFound):
                tasks = await self.tasks_of(step)
                saved = await self.accepted_attempts(step)
                if len(saved) == len(tasks):
                    is_single = step.count is None and saved
                    result = (
                        await self._files.cat(f"{saved[tasks[0]]}/{RESULT_FILE}") if is_single else b"null"
                    )
                    reason = None if step.task else "reused" if tasks else "no items"
                    return FlowStep(*identity, "succeeded", reason, msgspec.json.decode(result))
            return FlowStep(*identity, "expired", "its task has expired and no result is stored")
        state = step_state(task.state, [each.state for each in dependencies])
        if state == "skipped":
            blockers = [each.name for each in dependencies if each.state in UNSUCCESSFUL]
            return FlowStep(*identity, state, f"{blockers[0]} did not succeed")
        if state == "failed":  # During a rolling upgrade, a member may not report `failures`.
            return FlowStep(*identity, state, task.failures or task.reason or f"task {task.id} has failed")
        return FlowStep(*identity, state, task.waits_for and f"waits for {task.waits_for}", task.result)

    async def tasks_of(self, step: StepRecord) -> Sequence[str]:
        """Return a step's own and reused tasks, in item order. Raises NotFound if its list has expired."""
        listed = await self._files.cat(f"{self._root}/staged/{step.reused}") if step.reused else b"[]"
        own = task_ids(step.task, step.count) if step.task else []
        return merge_tasks(msgspec.json.decode(listed, type=list[str | None]), own)

    async def accepted_attempts(self, step: StepRecord, *, partial: bool = False) -> Mapping[str, str]:
        """Return the folder of each successful task's attempt.

        With `partial`, include the tasks that stored only a part of their outputs.
        """
        tasks = await self.tasks_of(step)
        submissions = sorted({task.partition(".")[0] for task in tasks})
        stored = {each.id for each in await self._tasks.show_many(submissions)}
        attempts = {
            task.id: task.attempt
            for submission in stored
            async for task in self._tasks.list(submission=submission)
            if task.state == "succeeded" or (partial and may_have_outputs(task))
        }
        expired = [task for task in tasks if task.partition(".")[0] not in stored]
        for at in range(0, len(expired), WINDOW):
            batch = expired[at : at + WINDOW]
            attempts.update(zip(batch, await gather(map(self._saved_attempt, batch)), strict=True))
        return {
            task: f"{task_folder(self._root, task)}/{attempts[task]}" for task in tasks if attempts.get(task)
        }

    async def successful_tasks(self, step: StepRecord) -> list[str | None]:
        """Return, for each item, its task if that succeeded, or else None.

        Empty if the step's list has expired.
        """
        with suppress(NotFound):
            accepted = await self.accepted_attempts(step)
            return [task if task in accepted else None for task in await self.tasks_of(step)]
        return []

    async def _saved_attempt(self, task: str) -> int:
        """Return an expired task's last attempt if it saved a result without being stopped, or else 0."""
        folder = task_folder(self._root, task)
        with suppress(NotFound):
            attempts = [int(each.name) async for each in self._files.ls(folder) if each.name.isdecimal()]
            names = {each.name async for each in self._files.ls(f"{folder}/{max(attempts, default=0)}")}
            if RESULT_FILE in names and STOPPED_FILE not in names:
                return max(attempts)
        return 0
