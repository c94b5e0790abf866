"""The status of a run, from its tasks or, once they have expired, from the results that they saved."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from raftos.client.files import AsyncFiles
from raftos.client.flows.records import ACTIVE, UNSUCCESSFUL, FlowRun, FlowStep, Record, StepRecord
from raftos.client.tasks import AsyncTasks
from raftos.errors import NotFound
from raftos.launcher.layout import RESULT_FILE, task_folder, task_ids
from raftos.state.domains.tasks.types import TaskDetail

SHOWN_FAILURES = 10


class StatusReader:
    def __init__(self, files: AsyncFiles, tasks: AsyncTasks, root: str, record: Record) -> None:
        self._files, self._tasks, self._root = files, tasks, root
        self.record = record
        self.details: dict[str, TaskDetail] = {}
        self._steps: dict[str, FlowStep] = {}

    async def read(self) -> FlowRun:
        """After the first call, only the steps that can have changed are read again."""
        record = self.record
        due = [step for step in record.steps if self._may_have_changed(step)]
        shown = {each.id: each for each in await self._tasks.show_many([s.task for s in due if s.task])}
        self.details.update(shown)
        for step in due:
            self._steps[step.name] = await self._status(step, shown.get(step.task or ""))
        steps = list(self._steps.values())
        states = {step.state for step in steps}
        run = (record.id, record.name, record.created_ms)
        if states & ACTIVE:
            return FlowRun(*run, "running", steps)
        if states & UNSUCCESSFUL:
            return FlowRun(*run, "failed", steps)
        return FlowRun(*run, "incomplete" if "unsubmitted" in states else "succeeded", steps)

    def _dependencies(self, step: StepRecord) -> Sequence[FlowStep]:
        return [self._steps[self.record.steps[at].name] for at in step.after]

    def _may_have_changed(self, step: StepRecord) -> bool:
        return step.name not in self._steps or (
            self._steps[step.name].state in ACTIVE
            and not any(each.state in ACTIVE for each in self._dependencies(step))
        )

    async def _status(self, step: StepRecord, task: TaskDetail | None) -> FlowStep:
        dependencies = self._dependencies(step)
        identity = (step.name, [each.name for each in dependencies], step.task)
        if step.task is None:
            return FlowStep(*identity, "unsubmitted")
        if task is None:
            if not (saved := await self.accepted_attempts(step)):
                return FlowStep(*identity, "expired", "its task has expired and no result is stored")
            result = b"null" if step.count else await self._files.cat(f"{saved[step.task]}/{RESULT_FILE}")
            return FlowStep(*identity, "succeeded", result=msgspec.json.decode(result))
        if task.state != "failed":
            return FlowStep(
                *identity, task.state, task.waits_for and f"waits for {task.waits_for}", task.result
            )
        if blockers := [each.name for each in dependencies if each.state in UNSUCCESSFUL]:
            return FlowStep(*identity, "skipped", f"{blockers[0]} did not succeed")
        listed = self._tasks.list(submission=task.id, state="failed", limit=SHOWN_FAILURES)
        causes = [
            (f"{each.item or each.id}: " if step.count else "")
            + (each.reason or f"exit code {each.exit_code}")
            for each in await self._tasks.show_many([each.id async for each in listed])
        ]
        return FlowStep(*identity, "failed", "; ".join(causes))

    async def accepted_attempts(self, step: StepRecord) -> Mapping[str, str]:
        """The folder of each successful task's attempt. For an expired step: of all its tasks, or of none."""
        if step.task in self.details:
            listed = self._tasks.list(submission=step.task, state="succeeded")
            return {task.id: f"{task_folder(self._root, task.id)}/{task.attempt}" async for task in listed}
        found = {}
        for task in task_ids(step.task, step.count) if step.task else ():
            folder = task_folder(self._root, task)
            try:
                attempts = [int(each.name) async for each in self._files.ls(folder) if each.name.isdecimal()]
                found[task] = f"{folder}/{max(attempts, default=0)}"
                await self._files.status(f"{found[task]}/{RESULT_FILE}")
            except NotFound:
                return {}
        return found
