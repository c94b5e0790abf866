"""Submits, follows and changes the flow runs of one owner. `AsyncFlows` finds that owner."""

from __future__ import annotations

import asyncio
import builtins
import hashlib
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from raftos.client.core import Core
from raftos.client.files import AsyncFiles
from raftos.client.files.upload import Progress
from raftos.client.flows import trace
from raftos.client.flows.definition import plan_flow
from raftos.client.flows.drivers import EMPTY_JOB, GRACE_S, Drivers
from raftos.client.flows.plans import DATA_VARIABLE, PLAN_FILE, Plan
from raftos.client.flows.records import (
    ACTIVE,
    ID_LENGTH,
    UNSUCCESSFUL,
    DriverSecrets,
    FlowRun,
    FlowStep,
    FlowSummary,
    Manifest,
    PlannedStep,
    RunRecord,
    ScheduledRun,
    StepRecord,
    has_steps,
    record_key,
    step_records,
)
from raftos.client.flows.references import check_references
from raftos.client.flows.reuse import EarlierRun
from raftos.client.flows.scheduled import trigger_data
from raftos.client.flows.status import StatusReader
from raftos.client.flows.stored_inputs import check_inputs, fix_steps
from raftos.client.flows.submission import items_from, step_arguments
from raftos.client.jobs.outputs import download_outputs
from raftos.client.jobs.owners import Owner, Owners
from raftos.client.jobs.store import JobStore
from raftos.client.jobs.submission import with_reused_jobs
from raftos.client.kv import AsyncKv
from raftos.client.machines import AsyncMachines
from raftos.client.secrets import AsyncSecrets
from raftos.client.tasks import AsyncTasks
from raftos.client.tasks.output import WINDOW, gather
from raftos.client.teams import AsyncTeams
from raftos.common.textinput import warn
from raftos.errors import Conflict, Denied, NotFound, RaftosError
from raftos.launcher.layout import task_ids
from raftos.levels import UNISOLATED_STEPS_SINCE
from raftos.rpc.access import WHOAMI, WhoAmI
from raftos.rpc.cluster import STATUS, ShowStatus
from raftos.state.domains.agents import ISOLATED
from raftos.state.domains.tasks.flow_types import listed_state
from raftos.state.domains.tasks.job_commands import EMPTY_MANIFEST_SHA256
from raftos.state.domains.tasks.types import TaskDetail

RECORD_TTL_S = 30 * 86_400
STEPS_PER_SAVE = 50
POLL_S = 0.25
MIN_POLL_S = 0.02
POLL_SHARE = 0.05
"""A follower's pause is this share of the time that it has waited, so that a short run ends promptly."""


class OwnedRuns:
    """The public methods are those of `AsyncFlows`. Every task that they submit runs as the owner."""

    def __init__(self, core: Core, kv: AsyncKv, files: AsyncFiles, tasks: AsyncTasks, owner: Owner) -> None:
        self._core = core
        self._kv = kv
        self._files = files
        self._tasks = tasks
        self._owner = owner
        self._store = JobStore(files, owner)
        self._drivers = Drivers(core, tasks, self._store)

    async def submit(
        self, file: Path, *, reuse: str | None, notify: str | None, progress: Progress | None
    ) -> FlowRun:
        """Plan a new run, check it, and start it."""
        planned, contents, orders = await asyncio.to_thread(
            plan_flow, file, self._store.folder, notify=notify
        )
        await check_references(self._core, planned, self._owner.team)
        if len(planned.steps) > 1:  # A step's claims create its folder, so none may fail afterwards.
            await check_inputs(self._core, planned, may_be_empty=False)
        await self._require_permitted_node()
        if reuse is not None:
            await self._verify(reuse)
        manifest, stored = await fix_steps(self._core, planned, self._owner, may_be_empty=False)
        return await self._start(
            msgspec.structs.replace(manifest, reuse=reuse), {**contents, **orders, **stored}, progress
        )

    async def submit_scheduled(self, task: str) -> ScheduledRun:
        """In the task of a trigger: submit its flow, or continue the run of an earlier attempt."""
        plan = msgspec.json.decode(await asyncio.to_thread(Path(PLAN_FILE).read_bytes), type=Plan)
        driver = (await self._tasks.show(task)).job
        assert driver is not None
        await self._store.copy(driver.folder, plan.contents)
        manifest = plan.run_of(task, self._store.folder)
        run = _id_of(manifest)
        # What `fix_steps` finds is part of a run's id, so the first attempt leaves the id for the others.
        note = hashlib.sha256(f"versions of {run}".encode()).hexdigest()
        with suppress(NotFound):
            run = (await self._files.cat(f"{self._store.folder}/{note}")).decode()
        if not await self._has_begun(task, run):
            manifest, contents = await fix_steps(self._core, manifest, self._owner, may_be_empty=True)
            contents[note] = _id_of(manifest).encode()
            status = await self._start(manifest, contents, None)
        else:
            _, manifest, status = await self._verify(run)
            has_failed = any(step.state in UNSUCCESSFUL for step in status.steps)
            status = await (self.retry if has_failed else self.resume)(run)
        return ScheduledRun(**msgspec.structs.asdict(status), plan=manifest.steps[0].plan)

    async def _has_begun(self, task: str, run: str) -> bool:
        """Whether an earlier attempt of a trigger's task has submitted a step of this run.

        Only such a step proves that the run is from the task's plan. Other users may write the note that
        names the run.
        """
        if await self._kv.get(self._key(run), default=None) is None:
            return False
        reader = await self._open(run)
        await reader.read()
        prefix = f"flow/{reader.record.manifest}/"
        # After a crash, the record may lack the steps.
        steps = [*reader.details.values(), *await self._drivers.find_steps(prefix)]
        if any(each.submitted_by == task and (each.key or "").startswith(prefix) for each in steps):
            return True
        # An older member does not report the submitter, but then the steps need an isolated node.
        return ((await self._core.ask(STATUS, ShowStatus())).level or 0) < UNISOLATED_STEPS_SINCE

    async def drive(self, run: str, retried: Sequence[str] | None) -> None:
        """Submit the steps that no client submits, or retry the run except for the tasks in `retried`."""
        if not self._owner.may_submit:
            raise self._cannot_submit(run)
        self._drivers.is_enabled = True
        seen = None
        if retried is not None:
            await self._retry(run, retried)
            return
        while True:
            status = await (reader := await self._open(run)).read()
            if not (due := [step.name for step in reader.record.steps if reader.is_due(step)]):
                await self._drivers.start(reader.record, status)
                return
            if due == seen:
                await self.resume(run)
            else:
                await asyncio.sleep(GRACE_S)
            seen = due

    async def _start(
        self, manifest: Manifest, contents: dict[str, bytes | Path], progress: Progress | None
    ) -> FlowRun:
        """Upload a run's manifest and files, create its record, and submit its steps."""
        folder = self._store.folder
        encoded = msgspec.json.encode(manifest)
        sha256 = hashlib.sha256(encoded).hexdigest()
        await self._store.upload(
            folder, {**contents, EMPTY_MANIFEST_SHA256: EMPTY_JOB, sha256: encoded}, progress
        )
        created_ms = (await self._files.status(f"{folder}/{sha256}")).modified_ms
        record = RunRecord(manifest.name, sha256, created_ms, step_records(manifest))
        record.driver = await self._drivers.plan(manifest)
        return await self._complete(record, manifest)

    async def show(self, run: str) -> FlowRun:
        """Return the status of a run and its steps. Raises NotFound."""
        return await self._status(await self._open(run))

    async def _status(self, reader: StatusReader) -> FlowRun:
        """Read a run's status. An incomplete run counts as running while it has a driver."""
        status = await self._core.repeatable(reader.read)
        if status.state != "incomplete":
            return status
        if await self._drivers.active(reader.record):
            return msgspec.structs.replace(status, state="running")
        latest = await self._open(status.id)  # A driver may have ended since the record was read.
        if latest.record != reader.record:
            return await self._status(latest)
        for at, step in enumerate(reader.record.steps):
            if reader.is_due(step):
                reason = f"waits for `raftos flow resume {status.id}`"
                status.steps[at] = msgspec.structs.replace(status.steps[at], reason=reason)
        return status

    async def list(self) -> builtins.list[FlowSummary]:
        records = [_decode(item.key, item.value) async for item in self._kv.list(self._key(""))]
        summaries = []
        for at in range(0, len(records), WINDOW):
            summaries += await gather(map(self._summary, records[at : at + WINDOW]))
        return summaries

    async def follow(self, run: str) -> AsyncIterator[Sequence[FlowStep]]:
        """Yield steps as they change, and submit those whose items become known."""
        reader = await self._open(run)
        before = dict[str, FlowStep]()
        began_s = time.monotonic()
        while True:
            now = await self._core.repeatable(reader.read)
            can_expand = any(map(reader.can_expand, reader.record.steps))
            if changed := [step for step in now.steps if step != before.get(step.name)]:
                before.update({step.name: step for step in changed})
                yield changed
            elif can_expand and self._owner.may_submit:
                await self._core.repeatable(partial(self._expand, run))
                reader = await self._open(run)
            elif can_expand and await self._core.repeatable(partial(self._is_continued, reader.record)):
                reader = await self._open(run)
            elif now.state == "running":
                await asyncio.sleep(min(POLL_S, max(MIN_POLL_S, POLL_SHARE * (time.monotonic() - began_s))))
            else:
                if now.state == "succeeded" and not reader.record.succeeded:
                    succeeded = msgspec.structs.replace(reader.record, succeeded=True)
                    with suppress(Denied):  # A viewer may follow a run too.
                        await self._core.repeatable(partial(self._save, succeeded))
                return

    async def _is_continued(self, record: RunRecord) -> bool:
        """Wait briefly for the owner's client or driver, and return whether one submits the next steps."""
        for _ in range(round(GRACE_S / POLL_S)):
            await asyncio.sleep(POLL_S)
            if await self._drivers.active(record) or (await self._open(record.id)).record != record:
                return True
        return False

    async def _expand(self, run: str) -> None:
        """Submit the steps whose items have become known."""
        verified, manifest, _ = await self._verify(run)
        if not verified.record.cancelled:
            await self._complete(verified.record, manifest)

    async def submissions_of(self, run: str, step: str) -> Sequence[str]:
        """Return the tasks or the array that have a step's output. Raises NotFound."""
        reader = await self._open(run)
        found = next((each for each in reader.record.steps if each.name == step), None)
        if found is None:
            raise NotFound(f"run {run} has no step {step!r}; `raftos flow show {run}` lists its steps")
        return await reader.tasks_of(found) if found.reused else [*filter(None, [found.task])]

    async def resume(self, run: str) -> FlowRun:
        """Submit the steps that are left out."""
        reader, manifest, status = await self._verify(run)
        if expired := [step.name for step in status.steps if step.state == "expired"]:
            raise Conflict(f"step {expired[0]} has expired without a result; use `raftos flow retry {run}`")
        if self._owner.may_submit:
            return await self._complete(reader.record, manifest)
        status = await self._status(reader)
        if status.state == "incomplete":
            raise self._cannot_submit(run)
        return status

    async def retry(self, run: str) -> FlowRun:
        """Run the tasks that did not succeed again, and the steps that depend on them."""
        return await (self._retry(run, ()) if self._owner.may_submit else self._retry_in_place(run))

    async def _retry_in_place(self, run: str) -> FlowRun:
        """Retry another owner's failed tasks, if the run needs no new one: that would run as the caller."""
        reader, _, status = await self._verify(run)
        failed = {step.name: step.task or "" for step in status.steps if step.state in UNSUCCESSFUL}
        has_dependents = any(failed.keys() & set(step.after) for step in status.steps)
        is_incomplete = not all(step.is_submitted for step in reader.record.steps)
        if (
            self._owner.is_team
            or has_dependents
            or is_incomplete
            or {*failed.values()} - reader.details.keys()
        ):
            raise self._cannot_submit(run)
        if not failed:
            raise Conflict(f"no step of run {run} failed or was cancelled")
        for task in failed.values():
            await self._tasks.retry(task)
        return await self.show(run)

    def _cannot_submit(self, run: str) -> Denied:
        name = self._owner.name
        if self._owner.is_team:
            return Denied(f"run {run} belongs to the team {name}, in which you are only a reader")
        return Denied(
            f"run {run} needs new tasks, which only its owner {name!r} can submit; if a trigger started it, "
            "run `raftos task retry` for the trigger's task"
        )

    async def _retry(self, run: str, retried: Sequence[str]) -> FlowRun:
        """Retry a run's unsuccessful steps and their dependents. The tasks in `retried` run already."""
        reader, manifest, status = await self._verify(run)
        repeated: set[str] = set()
        kept: dict[str, Sequence[str | None]] = {}
        for stored, step, planned in zip(reader.record.steps, status.steps, manifest.steps, strict=True):
            is_outdated = bool(repeated.intersection(step.after))
            if step.task in retried:
                repeated.add(step.name)
            elif step.state in UNSUCCESSFUL or is_outdated:
                repeated.add(step.name)
                task = reader.details.get(step.task or "")
                # A retry overrides failed dependencies.
                before = [status.steps[at] for at in stored.after]
                is_ready = not is_outdated and all(each.state == "succeeded" for each in before)
                if task and is_ready and {*task.after} <= {each.task for each in before}:
                    with suppress(Conflict, Denied):  # It is still being cancelled, or its token is gone.
                        await self._tasks.retry(task.id)
                        continue
                if (
                    is_ready
                    and (planned.item_digests or planned.source)
                    and "together" not in planned.arguments
                ):
                    kept[step.name] = await reader.successful_tasks(stored)
                await self._cancel(step)
                stored.task = None
                stored.reused = None
                stored.count = planned.count
                stored.generation = stored.generation + 1
                reader.record.succeeded = False
        is_incomplete = any(map(reader.is_due, reader.record.steps))  # As after a retry that was rejected.
        if not repeated and not is_incomplete:
            raise Conflict(f"no step of run {run} failed or was cancelled")
        return await self._complete(reader.record, manifest, kept)

    async def cancel(self, run: str) -> FlowRun:
        """Cancel the steps that have not finished."""
        if self._owner.is_team and not self._owner.may_submit:
            raise self._cannot_submit(run)
        await self._drivers.stop((await self._verify(run))[0].record)
        reader, _, status = await self._verify(run)
        if not all(step.is_submitted for step in reader.record.steps):
            await self._save(msgspec.structs.replace(reader.record, cancelled=True))
        for step in reversed(status.steps):
            await self._cancel(step)
        return await self.show(run)

    async def fetch(self, run: str, output_dir: str | Path) -> builtins.list[Path]:
        """Download the outputs of a run's steps. Raises NotFound afterwards if a step has expired."""
        reader = await self._open(run)
        attempts: dict[str, str] = {}
        folders: dict[str, str] = {}
        status = await reader.read()
        for step in reader.record.steps:
            try:
                accepted = await reader.accepted_attempts(step, partial=True)
            except NotFound:  # The step has expired, which is reported below.
                continue
            attempts.update(accepted)
            folders.update(dict.fromkeys(accepted, step.name))
        fetched = await download_outputs(
            self._core, self._files, self._tasks, attempts, Path(output_dir), subdirectories=folders
        )
        if expired := [step.name for step in status.steps if step.state == "expired"]:
            raise NotFound(f"step {expired[0]} has expired, so its outputs were not fetched")
        return fetched

    async def export(self, run: str, endpoint: str) -> str:
        """Send a run to a collector, and return its trace id."""
        reader = await self._open(run)
        record = reader.record
        status = await reader.read()
        tasks = {
            step.name: await self._tasks.show_many(task_ids(step.task, step.count))
            for step in record.steps
            if step.task
        }
        await asyncio.to_thread(trace.export, record, trace.spans_of(record, status, tasks), endpoint)
        return record.trace_id

    async def _require_permitted_node(self) -> None:
        """Raise Conflict if no node may run the owner's tasks.

        Otherwise a scheduled flow would wait forever, and its trigger would skip all later runs.
        """
        if await Owners(self._core).runs_as_admin(self._owner):
            return
        if not any(node.labels.get(ISOLATED) == "yes" for node in await AsyncMachines(self._core).list()):
            raise Conflict(
                "a flow from a trigger, a task, a team or a non-admin needs an isolated node, and the "
                "cluster has none; add one by running `raftos start --agent --join URL` as root"
            )

    def _key(self, run: str) -> str:
        return record_key(self._owner.name, run)

    async def _open(self, run: str) -> StatusReader:
        """Load the record of a run, and return its status reader. Raises NotFound."""
        item = await self._kv.get(self._key(run), default=None)
        if item is None:
            holder = f"the team {self._owner.name} has" if self._owner.is_team else "you have"
            raise NotFound(f"{holder} no flow run {run!r}; `raftos flow ls` lists the runs")
        return self._reader(_decode(item.key, item.value))

    def _reader(self, record: RunRecord) -> StatusReader:
        return StatusReader(self._files, self._tasks, self._owner, record)

    async def _save(self, record: RunRecord) -> None:
        """Store a run's record, and renew its expiry."""
        await self._kv.put_json(self._key(record.id), record, ttl_s=RECORD_TTL_S)

    async def _cancel(self, step: FlowStep) -> None:
        """Cancel a step's task if it is active."""
        if step.task and step.state in ACTIVE:
            with suppress(Conflict):  # The task has already ended.
                await self._tasks.cancel(step.task)

    async def _summary(self, record: RunRecord) -> FlowSummary:
        """Return a run's entry for `list`."""
        run = (record.id, record.name, record.created_ms)
        if record.succeeded:
            return FlowSummary(*run, "succeeded", team=self._owner.team)
        status = await self._status(self._reader(record))
        steps = [step.state for step in status.steps]
        state = listed_state(steps) if status.state == "failed" else status.state
        return FlowSummary(*run, state, team=self._owner.team)

    async def _verify(self, run: str) -> tuple[StatusReader, Manifest, FlowRun]:
        """Load a run, and check that its owner wrote it: other users may write to its key and files."""
        reader = await self._open(run)
        record = reader.record
        path = f"{self._store.folder}/{record.manifest}"
        if not await self._files.version(path):
            raise NotFound(f"the files of run {run} have expired or were deleted; start a new run")
        stored = (await self._files.log(path))[0]
        encoded = await self._files.cat(path, version=stored.version)
        if hashlib.sha256(encoded).hexdigest() != record.manifest:
            raise _altered(run, "its manifest does not match its hash")
        manifest = msgspec.json.decode(encoded, type=Manifest)
        if not has_steps(record, manifest):
            raise _altered(run, "its steps differ from its manifest")
        status = await reader.read()
        for step, planned in zip(record.steps, manifest.steps, strict=True):
            if task := reader.details.get(step.task or ""):
                await self._check_task(task, record, step, planned)
        # A step's key has the manifest's hash, so a team's task proves a run whose author has left the team.
        has_team_task = self._owner.is_team and bool(reader.details)
        if not (has_team_task or await self._is_author(stored.author)):
            raise _altered(run, f"its manifest was written by {stored.author}")
        return reader, manifest, status

    async def _is_author(self, name: str) -> bool:
        """Whether a run that this name wrote is the owner's. A member, token or task writes a team's."""
        if not self._owner.is_team or name == self._owner.name:
            return name == self._owner.name
        team = await AsyncTeams(self._core).show(self._owner.name)
        members = [each.user for each in team.members if each.rank != "reader"]
        caller = await self._core.ask(WHOAMI, WhoAmI())
        return name in {caller.name, *members, *(each.name for each in team.tokens)}

    async def _check_task(
        self, task: TaskDetail, record: RunRecord, step: StepRecord, planned: PlannedStep
    ) -> None:
        """Raise Conflict unless a step's task has the expected owner, key and command."""
        expected = (self._owner.name, record.key_of(step), tuple(planned.arguments["argv"]))
        if (task.owner, task.key, task.argv) != expected:
            raise _altered(record.id, f"task {task.id} of {task.owner} is not its step {step.name}")

    async def _complete(
        self, record: RunRecord, manifest: Manifest, kept: Mapping[str, Sequence[str | None]] = {}
    ) -> FlowRun:
        """Submit the steps that have no task, except those that still wait for their items.

        `kept` has, by step, the tasks of this run that a retry does not repeat.
        """
        record.cancelled = False
        reader = self._reader(record)
        earlier = None
        results = {step.name: step.result for step in (await reader.read()).steps}
        expired = {step.task for step in record.steps if step.task} - reader.details.keys()
        items = {
            step.name: items_from(results[planned.source], planned)
            for step, planned in zip(record.steps, manifest.steps, strict=True)
            if planned.source and reader.can_expand(step)
        }
        if manifest.reuse:
            with suppress(NotFound):  # It has expired since, so the steps run again.
                earlier = await self._earlier(manifest.reuse)
        await self._save(record)
        hint = f"the run is incomplete: continue it with `raftos flow resume {record.id}`"
        try:
            for at, (step, planned) in enumerate(zip(record.steps, manifest.steps, strict=True), 1):
                own = items.get(step.name) if step.source else planned.arguments.get("items", ())
                is_ready = all(record.steps[each].is_submitted for each in step.after)
                if is_ready and own is not None and not step.is_submitted:
                    reused = kept.get(step.name, ())
                    if earlier and not any(reused):
                        reused = await earlier.reusable(reader, step, planned, own)
                    record.steps[at - 1] = await self._submit_step(
                        record, step, planned, own, reused, expired
                    )
                if at % STEPS_PER_SAVE == 0 or at == len(record.steps):
                    await self._save(record)
        except asyncio.CancelledError:
            warn(hint)
            raise
        except RaftosError as error:
            with suppress(RaftosError):
                await self._save(record)
            raise type(error)(f"{error.message}; {hint}") from error
        reader = self._reader(record)
        status = await reader.read()
        if any(map(reader.can_expand, record.steps)):
            return await self._complete(record, manifest)
        await self._drivers.start(record, status)
        return status

    async def _earlier(self, run: str) -> EarlierRun:
        """Load and verify the run whose tasks are to be reused."""
        reader, manifest, _ = await self._verify(run)
        secrets = await AsyncSecrets(self._core).list() if DriverSecrets.of(manifest.steps).names else ()
        stored = await self._files.status(f"{self._store.folder}/{reader.record.manifest}")
        unchanged = {each.name for each in secrets if each.updated_ms < stored.modified_ms}
        return EarlierRun(self._core, reader, manifest, unchanged)

    async def _submit_step(
        self,
        record: RunRecord,
        step: StepRecord,
        planned: PlannedStep,
        items: Sequence[str],
        reused: Sequence[str | None],
        expired: set[str],
    ) -> StepRecord:
        """Submit the tasks that `reused` lacks, and return the step's new record."""
        step = msgspec.structs.replace(step, count=len(items) if items or step.source else step.count)
        if any(reused) or step.count == 0:
            listed = msgspec.json.encode(reused)
            step.reused = hashlib.sha256(listed).hexdigest()
            await self._store.upload(self._store.folder, {step.reused: listed})
            items = [item for item, task in zip(items, reused, strict=False) if not task]
            step.count = step.count and len(items)
            if not items:
                return step
        arguments = with_reused_jobs(step_arguments(record, step, planned, items, expired), reused)
        if planned.trigger_task:
            arguments["env"][DATA_VARIABLE] = await trigger_data(
                self._core, planned.trigger_task, self._owner
            )
        try:
            step.task = (await self._tasks.submit(**arguments, team=self._owner.team)).id
        except (Denied, Conflict) as error:
            # A task cannot repeat a key that the client or another driver has used, and an array that was
            # closed before its last part keeps its key. That array is the step's, and `retry` replaces it.
            found = await self._drivers.find_steps(arguments["key"])
            total = step.count or 1
            is_repeat = isinstance(error, Denied) and record.driver is not None
            holders = [
                each.id
                for each in found
                if each.key == arguments["key"]
                and (_was_cut_short(each, total) or (is_repeat and each.count == total))
            ]
            if not holders:
                raise
            step.task = holders[0]
        await self._check_task(await self._tasks.show(step.task), record, step, planned)
        return step


def _was_cut_short(array: TaskDetail, total: int) -> bool:
    """Whether an array was cancelled, or has failed, before it got all of its `total` tasks."""
    has_ended = array.state in UNSUCCESSFUL or "cancelled" in (array.states or ())
    return array.count < total and has_ended


def _id_of(manifest: Manifest) -> str:
    return hashlib.sha256(msgspec.json.encode(manifest)).hexdigest()[:ID_LENGTH]


def _decode(key: str, value: bytes) -> RunRecord:
    """Decode a run's record. Raises Conflict if it is malformed or belongs to another run."""
    try:
        record = msgspec.json.decode(value, type=RunRecord)
    except msgspec.MsgspecError as error:
        raise Conflict(f"the key {key} is not a flow run ({error}); delete it") from error
    if not key.endswith(f"/{record.id}"):
        raise Conflict(f"the key {key} names the manifest of another run; delete it")
    return record


def _altered(run: str, cause: str) -> Conflict:
    """Return the error for a run that failed verification."""
    return Conflict(f"run {run} failed verification: {cause}")
