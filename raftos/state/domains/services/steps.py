"""The commands of the service planner.

Each names the leader's term and the revision of the service that it was planned for, and is rejected if
either has changed.
"""

from __future__ import annotations

import sqlite3
from typing import Annotated, ClassVar, NamedTuple

from msgspec.structs import replace

from raftos.levels import ROLLOUTS_SINCE, VOLUME_PATHS_SINCE, VOLUMES_SINCE
from raftos.state.command import Rejected, Result, described
from raftos.state.domain import Context, deposed
from raftos.state.domains.secrets import domain as secrets
from raftos.state.domains.services import records
from raftos.state.domains.services.records import BeforeTask, ServiceRecord, Template
from raftos.state.domains.services.settings import KEPT_ENDED, host_for_checks
from raftos.state.domains.services.types import InstanceFailure, Rollout, ServiceCommand
from raftos.state.domains.tasks import (
    CANCELLED,
    MAX_TIME_MS,
    NUMBER_BITS,
    SUCCEEDED,
    Spec,
    Submit,
    Term,
    job_commands,
    name_of,
)
from raftos.state.domains.tasks.apply import apply_submit
from raftos.state.domains.tasks.instance import HealthCheck, ImageDigests, InstanceOptions, VolumeMount
from raftos.state.domains.tasks.lifecycle import cancel_submission
from raftos.state.domains.volumes import domain as volumes
from raftos.state.domains.volumes.records import paths_of, pin_path

PRIORITY = 75
"""Above the default of tasks, so that a long queue does not starve services."""
STABLE_MS = 60_000
"""An instance that ran this long before it failed is not in a crash loop."""
BEFORE_LIMIT_MS = 3_600_000
BEFORE_LOST_AFTER_MS = 60_000
"""So that a change of leader does not interrupt a `before` command."""
ACTIVE = ("starting", "healthy", "unhealthy")

TaskNumber = Annotated[int, described("The instance's task.")]
Healthy = Annotated[bool, described("Whether its check passes.")]
Reason = Annotated[str, described("The cause of the failure, if any.")]

_STALE = Rejected("conflict", "the service changed after this step was planned")
_NEW_INSTANCE = """
INSERT INTO service_instances (task, service, version, node, created_ms, since_ms, phase, detail, tls)
VALUES (?1, ?2, ?3, ?4, ?5, ?5, 'starting', '', ?6)
"""
_MARK = """
UPDATE service_instances SET since_ms = iif(phase = ?1, since_ms, ?2), phase = ?1, detail = ?3 WHERE task = ?4
"""
_INSTANCE = "SELECT phase, node, version, created_ms FROM service_instances WHERE task = ? AND service = ?"
_TASK = "SELECT state, exit_code, reason, node FROM tasks WHERE id = ?"
_GONE = (CANCELLED, None, None, None)
_IS_ALIVE = "SELECT 1 FROM agents WHERE name = ? AND state = 'alive'"


class _InstanceRow(NamedTuple):
    """A row of `_INSTANCE`."""

    phase: str
    node: str
    version: int
    created_ms: int


def _load_instance(db: sqlite3.Connection, task: int, service: str) -> _InstanceRow | None:
    row = db.execute(_INSTANCE, (task, service)).fetchone()
    return None if row is None else _InstanceRow(*row)


class Step(ServiceCommand, frozen=True):
    internal: ClassVar[bool] = True

    term: Term
    revision: Annotated[int, described("The service's revision.")]

    def run(self, db: sqlite3.Connection, record: ServiceRecord, context: Context) -> Rejected | None:
        """Apply the step to the tables and to the record, which the caller saves."""


class Launch(Step, frozen=True, tag="services.launch"):
    """Submit an instance of the target version for a node."""

    node: Annotated[str, described("The node's name.")]
    launches: Annotated[int, described("The number of launches before this one, so that none repeats.")]

    def run(self, db: sqlite3.Connection, record: ServiceRecord, context: Context) -> Rejected | None:
        """Submit the instance's task and bind its volumes to the node, unless the plan is stale."""
        template = records.template_of(db, record.name, record.target)
        is_singleton = record.settings.mode == "singleton"
        if template is None or self.launches != record.launches:
            return _STALE
        if (is_singleton or template.volumes) and records.has_instances(db, record.name):
            return _STALE
        attached = volumes.of_service(db, record.name) if template.volumes else []
        attached = [
            each for each in attached if each.short_name in template.volumes and each.node in {"", self.node}
        ]
        if len(attached) < len(template.volumes) or any(each.state == "locked" for each in attached):
            return _STALE
        spec = template.spec
        # A singleton's short lease keeps it from running twice. Other instances outlive a loss of quorum.
        lease_ms = spec.lost_after_ms if is_singleton else MAX_TIME_MS
        spec = replace(spec, where={**spec.where, "node": self.node}, losses=0, lost_after_ms=lease_ms)
        check = template.check or HealthCheck("tcp" if spec.ports else "none")
        options = InstanceOptions(record.name, record.target, check, template.fixed_ports, template.tls)
        if context.level >= ROLLOUTS_SINCE:
            options = replace(
                options,
                volumes=tuple(
                    VolumeMount(
                        each.short_name,
                        each.directory,
                        template.volumes[each.short_name],
                        each.state == "new",
                        *(paths_of(db, each.directory) if context.level >= VOLUME_PATHS_SINCE else ()),
                    )
                    for each in attached
                ),
                host=template.check_host or host_for_checks(record.settings.routes),
                is_host_fixed=bool(template.check_host),
                image=template.image,
                pull=template.pull and template.image is None,
                secret_times={name: secrets.metadata(db, name).updated_ms for name in spec.secret_names},
            )
        submit = Submit(spec, priority=PRIORITY, owner=record.owner, origin=record.origin)
        result = apply_submit(db, submit, context, service=options)
        if isinstance(result, Rejected):
            return result
        for volume in attached:
            volumes.save(db, replace(volume, node=self.node))
        record.launches += 1
        row = (context.revision << NUMBER_BITS, record.name, record.target, self.node, context.time_ms)
        db.execute(_NEW_INSTANCE, (*row, template.tls is not None))
        return None


class MarkInstance(Step, frozen=True, tag="services.mark"):
    """Record the result of an instance's health check."""

    task: TaskNumber
    healthy: Healthy
    detail: Reason = ""

    def run(self, db: sqlite3.Connection, record: ServiceRecord, context: Context) -> Rejected | None:
        """Set the instance's phase from the result of its health check."""
        row = _load_instance(db, self.task, record.name)
        if row is None or row.phase not in ACTIVE:
            return _STALE
        phase = "healthy" if self.healthy else "starting" if row.phase == "starting" else "unhealthy"
        db.execute(_MARK, (phase, context.time_ms, self.detail, self.task))
        _settle_new_volumes(db, record, row.node, context, were_used=True)
        return None


def _settle_new_volumes(
    db: sqlite3.Connection, record: ServiceRecord, node: str, context: Context, *, were_used: bool
) -> None:
    """Fix a service's new volumes on `node` if a program has used them, or else free them for any node."""
    for volume in volumes.of_service(db, record.name) if context.level >= VOLUMES_SINCE else ():
        if (volume.state, volume.node) == ("new", node):
            volumes.save(db, replace(volume, state="ready") if were_used else replace(volume, node=""))
        if were_used and volume.node == node and context.level >= VOLUME_PATHS_SINCE:
            pin_path(db, volume)


class PinImage(Step, frozen=True, tag="services.pin_image"):
    """Record the image that a version's first instance runs."""

    since: ClassVar[int] = ROLLOUTS_SINCE

    version: Annotated[int, described("The version.")]
    image: Annotated[ImageDigests, described("What its node reported.")]

    def run(self, db: sqlite3.Connection, record: ServiceRecord, context: Context) -> Rejected | None:
        """Store the image's digests in the version, unless it already has some."""
        template = records.template_of(db, record.name, self.version)
        if template is None or template.image is not None:
            return _STALE
        records.amend_version(db, record.name, self.version, context, image=self.image)
        return None


class RunBefore(Step, frozen=True, tag="services.run_before"):
    """Submit the current version's `before` command, as a task with the options of its instances."""

    since: ClassVar[int] = ROLLOUTS_SINCE

    def run(self, db: sqlite3.Connection, record: ServiceRecord, context: Context) -> Rejected | None:
        """Submit the `before` command, if the rollout waits for it and none is running."""
        template = records.template_of(db, record.name, record.version)
        has_failed = record.failure is not None and record.failure.version == record.version
        is_due = record.fallback is not None and record.rollout.state == "running" and not has_failed
        if template is None or record.before is not None or not is_due:
            return _STALE
        submit = Submit(before_spec(template), priority=PRIORITY, owner=record.owner, origin=record.origin)
        pull = template.pull and template.image is None
        options = InstanceOptions(
            record.name, record.version, HealthCheck("none"), image=template.image, pull=pull
        )
        result = apply_submit(db, submit, context, service=options)
        if isinstance(result, Rejected):
            return result
        record.before = BeforeTask(context.revision << NUMBER_BITS, record.version)
        return None


def before_spec(template: Template) -> Spec:
    """Return the spec of the task that runs a template's `before` command."""
    spec = template.spec
    launcher = spec.argv[: len(spec.argv) - len(job_commands.program_in(spec.argv))]
    return replace(
        spec,
        argv=(*launcher, "sh", "-c", template.before),
        ports=(),
        losses=0,
        lost_after_ms=BEFORE_LOST_AFTER_MS,
        time_limit_ms=spec.time_limit_ms or BEFORE_LIMIT_MS,
    )


class EndBefore(Step, frozen=True, tag="services.end_before"):
    """Record the outcome of a `before` command. After a success, its version's instances may start."""

    since: ClassVar[int] = ROLLOUTS_SINCE

    task: Annotated[int, described("The command's task.")]

    def run(self, db: sqlite3.Connection, record: ServiceRecord, context: Context) -> Rejected | None:
        """Continue the rollout after the `before` command has ended, or record its failure."""
        state, exit_code, reason, node = db.execute(_TASK, (self.task,)).fetchone() or _GONE
        if record.before is None or record.before.task != self.task or state < SUCCEEDED:
            return _STALE
        version = record.before.version
        record.before = None
        _note_ended(record, self.task, node, context)
        if state == SUCCEEDED:
            records.amend_version(db, record.name, version, context, is_prepared=True)
        if record.rollout.state != "running" or record.fallback is None:
            return None
        if state == SUCCEEDED or version != record.version:
            records.begin_rollout(db, record, record.version, context)
        else:
            why = _outcome(exit_code, reason)
            record.failure = InstanceFailure(
                task=name_of(self.task),
                node=node or "",
                version=version,
                reason=why,
                at_ms=context.time_ms,
                count=1,
            )
        return None


class MarkExternal(Step, frozen=True, tag="services.mark_external"):
    """Record the result of an external instance's health check."""

    endpoint: Annotated[tuple[str, int], described("Its address and port.")]
    healthy: Healthy
    detail: Reason = ""

    def run(self, db: sqlite3.Connection, record: ServiceRecord, context: Context) -> None:
        """Set the external instance's phase from the result of its health check."""
        db.execute(
            "UPDATE service_externals SET phase = ?, detail = ? "
            "WHERE service = ? AND address = ? AND port = ?",
            ("healthy" if self.healthy else "unhealthy", self.detail, record.name, *self.endpoint),
        )


class Retire(Step, frozen=True, tag="services.retire"):
    """Drain a healthy instance, or cancel the task of any other."""

    task: TaskNumber
    phase: Annotated[str, described("The phase that the planner saw.")]
    failure: Reason = ""

    def run(self, db: sqlite3.Connection, record: ServiceRecord, context: Context) -> Rejected | None:
        """Start to drain the instance or cancel its task, unless its phase has changed."""
        row = _load_instance(db, self.task, record.name)
        state, *_ = db.execute(_TASK, (self.task,)).fetchone() or _GONE
        if row is None or row.phase != self.phase or state >= SUCCEEDED:
            return _STALE
        drains = self.phase == "healthy" and record.settings.drain_ms > 0
        db.execute(_MARK, ("draining" if drains else "stopping", context.time_ms, self.failure, self.task))
        if not drains:
            cancel_submission(db, self.task >> NUMBER_BITS, 1, "its service no longer needs it", context)
        if self.failure:
            _note_failure(record, self.task, row, self.failure, context)
        return None


class Reap(Step, frozen=True, tag="services.reap"):
    """Remove an instance whose task has ended."""

    task: TaskNumber

    def run(self, db: sqlite3.Connection, record: ServiceRecord, context: Context) -> Rejected | None:
        """Delete the ended instance, and record its failure unless it was stopped or lost."""
        row = _load_instance(db, self.task, record.name)
        state, exit_code, reason, node = db.execute(_TASK, (self.task,)).fetchone() or _GONE
        if row is None or state < SUCCEEDED:
            return _STALE
        db.execute("DELETE FROM service_instances WHERE task = ?", (self.task,))
        _note_ended(record, self.task, node, context)
        # An attempt that started on a node that is now unreachable may have written to them.
        may_have_run = node is not None and (
            exit_code is not None or not db.execute(_IS_ALIVE, (node,)).fetchone()
        )
        if may_have_run or node is None:
            _settle_new_volumes(db, record, row.node, context, were_used=may_have_run)
        is_lost = exit_code is None and (
            row.phase != "starting" or not db.execute(_IS_ALIVE, (row.node,)).fetchone()
        )
        if row.phase in ACTIVE and state != CANCELLED and not is_lost:
            _note_failure(record, self.task, row, _outcome(exit_code, reason), context)
        return None


def _outcome(exit_code: int | None, reason: str | None) -> str:
    """Describe how a task has ended, by its exit code and reason."""
    return ": ".join(filter(None, ("" if exit_code is None else f"exit code {exit_code}", reason)))


def _note_ended(record: ServiceRecord, task: int, node: str | None, context: Context) -> None:
    """Add a task that has run to the service's list of its latest ended tasks."""
    if node is not None and context.level >= ROLLOUTS_SINCE:
        record.ended = (*record.ended, task)[-KEPT_ENDED:]


def _note_failure(record: ServiceRecord, task: int, row: _InstanceRow, reason: str, context: Context) -> None:
    """Record the failure of an instance of the target version, and count consecutive failures."""
    _, node, version, created_ms = row
    if version != record.target or (record.failure and record.failure.version == record.version != version):
        return  # The second case keeps the failure of a `before` command.
    last = record.failure
    count = 1
    if last is not None and last.version == version and context.time_ms - created_ms < STABLE_MS:
        count = last.count + (created_ms >= last.at_ms)  # Instances that started together count once.
    record.failure = InstanceFailure(
        task=name_of(task), node=node, version=version, reason=reason, at_ms=context.time_ms, count=count
    )


class EndRollout(Step, frozen=True, tag="services.end_rollout"):
    """Complete the rollout, or fail it and return to the last stable version."""

    failure: Reason = ""

    def run(self, db: sqlite3.Connection, record: ServiceRecord, context: Context) -> None:
        """Make the version stable, or after a failure return to the stable one."""
        version = record.version
        state = "failed" if self.failure else "complete"
        if record.stable != version:
            if not self.failure:
                record.previous, record.stable = record.stable, version
            elif record.stable:
                record.version = record.stable
                record.revision = context.revision
                state = "rolled_back"
                record.fallback = None
        records.cancel_before(db, record, context, force=False)
        record.rollout = Rollout(version, state, context.time_ms, self.failure)


class SetStatus(Step, frozen=True, tag="services.set_status"):
    """Record why no further instance can start, and the count that the planner derived."""

    waits_for: Annotated[str, described("Empty if nothing is in the way.")]
    desired: Annotated[int, described("The qualifying nodes, or the autoscaled count.")]

    def run(self, db: sqlite3.Connection, record: ServiceRecord, context: Context) -> None:
        """Store what the service waits for, and its desired number of instances."""
        record.waits_for = self.waits_for
        if record.settings.mode == "every_node":
            record.nodes = self.desired
        elif record.settings.autoscale is not None and not record.stopped:
            record.settings = replace(record.settings, replicas=self.desired)


STEPS = (
    Launch,
    MarkInstance,
    MarkExternal,
    Retire,
    Reap,
    EndRollout,
    SetStatus,
    PinImage,
    RunBefore,
    EndBefore,
)


def apply_step(db: sqlite3.Connection, step: Step, context: Context) -> Result:
    """Apply a step of the service planner, unless the service or the leader has changed."""
    record = records.load(db, step.name)
    if record is None or record.revision != step.revision:
        return _STALE
    if refusal := deposed(step.term, context) or step.run(db, record, context):
        return refusal
    result = records.save(db, record, context)
    records.delete_if_drained(db, record, context)
    return result
