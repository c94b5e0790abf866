"""Takes a transfer from one step to the next."""

from __future__ import annotations

import sqlite3
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from raftos.errors import UNDECODABLE
from raftos.levels import VOLUME_PATHS_SINCE
from raftos.state.command import Rejected, Result
from raftos.state.domain import Context, deposed
from raftos.state.domains.services import records as services
from raftos.state.domains.tasks import CANCELLED, SUCCEEDED, Spec, Submit, task_of
from raftos.state.domains.tasks.apply import apply_submit
from raftos.state.domains.tasks.instance import (
    STAGING,
    HealthCheck,
    InstanceOptions,
    TransferStep,
    VolumeMount,
)
from raftos.state.domains.tasks.lifecycle import cancel_submission
from raftos.state.domains.transfers import records
from raftos.state.domains.transfers.types import AdvanceTransfer, ListTransfers, Transfer
from raftos.state.domains.volumes import VOLUMES, Volume
from raftos.state.domains.volumes import domain as volumes
from raftos.state.domains.volumes.records import paths_of

LOST_AFTER_MS = 30_000
TIME_LIMIT_MS = 86_400_000
_STALE = Rejected("conflict", "the transfer changed after this step was planned")
_TASK = "SELECT state, reason, result FROM tasks WHERE id = ?"


def in_container(db: sqlite3.Connection, transfer: Transfer) -> bool:
    """Return whether the service of the transfer's volumes runs in a container.

    A container finds its volumes at the same path on every node.
    """
    record = services.load(db, transfer.volumes[0].service)
    template = record and services.template_of(db, record.name, record.version)
    return bool(template and template.spec.image)


def _submit_step(db: sqlite3.Connection, transfer: Transfer, context: Context) -> Rejected | None:
    """Submit the task of the current step."""
    step = transfer.steps[0]
    mounts = tuple(
        VolumeMount(
            each.short_name, each.directory if "upload" in step else each.short_name + transfer.suffix
        )
        for each in transfer.volumes
    )
    if step == "download" and context.level >= VOLUME_PATHS_SINCE and not in_container(db, transfer):
        mounts = tuple(
            VolumeMount(each.name, each.directory, "", False, *paths_of(db, each.directory))
            for each in mounts
        )
    is_live = step == "upload" and not any(each.state == "locked" for each in _current(db, transfer))
    action = step if transfer.kind == "move" else transfer.kind
    work = TransferStep(
        action,
        transfer.path,
        is_live,
        is_encrypted=transfer.is_encrypted is True,
        must_keep_path=transfer.must_keep_path is True,
    )
    spec = Spec(
        ("raftos-volume", work.action, *(each.name for each in transfer.volumes)),
        needs={"cpu": 0},
        where={"node": transfer.task_node},
        access="user",
        lost_after_ms=LOST_AFTER_MS,
        time_limit_ms=TIME_LIMIT_MS,
    )
    options = InstanceOptions(
        "volume-" + transfer.kind, 0, HealthCheck("none"), volumes=mounts, transfer=work
    )
    result = apply_submit(
        db, Submit(spec, owner=transfer.owner, origin=transfer.origin), context, service=options
    )
    if isinstance(result, Rejected):
        return result
    transfer.task = str(context.revision)
    return None


def _begin_step(db: sqlite3.Connection, transfer: Transfer, context: Context) -> Rejected | None:
    """Start the transfer's current step: lock its volumes, or submit an upload or download."""
    transfer.step_since_ms = context.time_ms
    transfer.task = ""
    if transfer.steps[0] == "stop":
        for volume in _current(db, transfer):
            volumes.save(db, replace(volume, state="locked"))
    return _submit_step(db, transfer, context) if "load" in transfer.steps[0] else None


def _current(db: sqlite3.Connection, transfer: Transfer) -> list[Volume]:
    """The transfer's volumes as they are now, except those that were removed."""
    found = ((volumes.find(db, each.name), each) for each in transfer.volumes)
    return [now for now, old in found if now and now.directory == old.directory and now.state != "removing"]


def _has_changed(db: sqlite3.Connection, transfer: Transfer, current: list[Volume]) -> bool:
    """Return whether a volume was removed, added or given to another owner since the start."""
    if [each.principal_number for each in current] != [each.principal_number for each in transfer.volumes]:
        return True
    names = {each.service for each in current if each.service and transfer.kind == "move"}
    return any(each not in current for name in names for each in volumes.of_service(db, name))


def apply_advance(db: sqlite3.Connection, command: AdvanceTransfer, context: Context) -> Result:
    """End a transfer's current step and begin the next, or finish or abort the transfer."""
    if rejected := deposed(command.term, context):
        return rejected
    found = records.list_transfers(db, ListTransfers(command.id)).items
    if not found or (transfer := found[0]).steps[:1] != [command.step]:
        return _STALE
    current = _current(db, transfer)
    error = command.error
    if command.step == "clean_up":
        return records.save(db, replace(transfer, steps=[]), context.revision)
    if (
        command.step == "stop"
        and not error
        and any(services.has_instances(db, each.service) for each in current)
    ):
        return _STALE
    if transfer.task:
        state, reason, result = db.execute(_TASK, (task_of(transfer.task),)).fetchone() or (
            CANCELLED,
            "",
            b"",
        )
        if state < SUCCEEDED and not error:
            return _STALE
        if state < SUCCEEDED:
            cancel_submission(db, int(transfer.task), 1, error, context)
        elif state > SUCCEEDED:
            error = f"task {transfer.task} on {transfer.task_node}: {reason or 'it was cancelled'}"
        with suppress(*UNDECODABLE):
            added = msgspec.json.decode(result or b"", type=str)[:1_000]
            transfer.warning = "; ".join(filter(None, (transfer.warning, added)))
    if not error and _has_changed(db, transfer, current):
        error = "a volume was removed, added or given to another owner meanwhile"
    del transfer.steps[0]
    if not error and (rejected := _begin_step(db, transfer, context)):
        error = rejected.message
    if error or transfer.steps == ["clean_up"]:
        transfer.steps = ["clean_up"]
        transfer.task = ""
        transfer.error = error
        _finish(db, transfer, current, context)
    return records.save(db, transfer, context.revision)


def _finish(db: sqlite3.Connection, transfer: Transfer, current: list[Volume], context: Context) -> None:
    """Unlock the volumes, on the new copy unless the transfer failed, and delete the other copy."""
    switches = transfer.kind != "export" and not transfer.error
    for volume in current:
        directory = volume.short_name + transfer.suffix
        if switches:
            volumes.save(db, replace(volume, state="ready", node=transfer.node, directory=directory))
        else:  # A failed import removes the volume that it created.
            volumes.save(db, replace(volume, state="removing" if volume.directory == directory else "ready"))
    for number, old in enumerate(transfer.volumes if transfer.kind != "export" else ()):
        new = replace(old, node=transfer.node, directory=old.short_name + transfer.suffix)
        unused = [replace(new, directory=new.directory + STAGING)]
        unused += [old if switches else new] if old.directory != new.directory else []
        for kind, each in zip(("staging", "copy"), unused, strict=False):
            name = f"{old.short_name}~{kind}-{transfer.id}-{number}"
            volumes.save(db, replace(each, name=name, state="removing", service=""))
            context.counts[VOLUMES] += 1
    for name in sorted({each.service for each in current}):
        if (record := services.load(db, name)) is None:
            continue
        if switches:
            services.repin(db, name, transfer.node, context)
            record.failure = None
        if record.rollout.state == "running":  # It could make no progress while the volume was locked.
            record.rollout = replace(record.rollout, since_ms=context.time_ms)
        services.save(db, record, context)
