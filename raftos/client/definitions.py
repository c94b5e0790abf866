"""Helpers for services and triggers: stage their files, and write a definition only if it changed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from msgspec.structs import replace

from raftos.client.core import Core
from raftos.client.import_lock import IMPORT_LOCK
from raftos.client.options.spec import build_spec, finished
from raftos.client.options.table import job_arguments
from raftos.client.typed_jobs import send_typed
from raftos.client.volumes import warn_of_namesakes
from raftos.common.textinput import warn
from raftos.errors import Conflict, InvalidInput
from raftos.rpc.definitions import COMPARE, CompareDefinition, Difference
from raftos.state.domains.services import PutService
from raftos.state.domains.tasks.spec import Spec
from raftos.state.domains.triggers import PutTrigger

Put = TypeVar("Put", PutService, PutTrigger)
_OF_BOTH = ("notify", "output_to", "env")
"""Options that the task which submits a trigger's array gets too, to check them or to pass them on."""


def _qualified_name(command: PutService | PutTrigger) -> str:
    kind = "service" if isinstance(command, PutService) else "trigger"
    return f"{kind}/{command.name}"


def _has_stored_inputs(options: Mapping[str, Any]) -> bool:
    with IMPORT_LOCK:
        from raftos.client.jobs.stored_files import is_stored

    return options.get("each_file") is not None or any(map(is_stored, options.get("inputs") or ()))


def _needs_staging(options: Mapping[str, Any]) -> bool:
    has_files = options.get("flow") or options.get("script") or any(job_arguments(options).values())
    return bool(has_files) or _has_stored_inputs(options)


async def staged(
    core: Core,
    command: Put,
    argv: Sequence[str],
    options: Mapping[str, Any],
    unstored: dict[str, bytes | Path] | None = None,
) -> Put:
    """Upload the script and inputs that the options name, and return the command that runs them.

    They go to the job folder of the definition's owner, or only into `unstored` if that is given.
    Raises InvalidInput, Denied.
    """
    if not _needs_staging(options):
        return replace(command, spec=finished(command.spec))
    with IMPORT_LOCK:
        from raftos.client.files import AsyncFiles
        from raftos.client.jobs import AsyncJobs
        from raftos.client.jobs.owners import Owners
        from raftos.client.jobs.store import DryStore, JobStore
        from raftos.client.jobs.team_use import check_team_use
        from raftos.client.tasks import AsyncTasks

    files = AsyncFiles(core)
    owner = await Owners(core).of_definition(command)
    store = JobStore(files, owner) if unstored is None else DryStore(files, owner, unstored)
    if owner.is_team:
        await check_team_use(core, owner.name, command.spec)
        command = replace(command, team=owner.name)  # The write fails if the owner has changed meanwhile.
    definition = _qualified_name(command)
    if flow := options.get("flow"):
        with IMPORT_LOCK:
            from raftos.client.flows.scheduled import stage_flow

        replace(command, spec=replace(command.spec, argv=("flow",))).validate()  # Before uploading.
        spec = await stage_flow(core, Path(flow), command.spec, definition, store)
        return replace(command, spec=spec)
    script = options.get("script")
    given = {name: value for name, value in job_arguments(options).items() if value}
    if not (script or argv or "module" in given or command.spec.image):
        raise InvalidInput("give the script or command together with its inputs")
    unstaged = replace(command.spec, argv=("script", *argv), output_to=None)  # It has no manifest yet.
    replace(command, spec=unstaged).validate()  # Before uploading.
    if definition.startswith("trigger/") and _has_stored_inputs(options):
        with IMPORT_LOCK:
            from raftos.client.flows.scheduled import stage_job

        # The options describe the tasks that each run submits, not the task that submits them.
        base = build_spec("trigger", Spec(()), {key: options.get(key) for key in _OF_BOTH})
        spec = await stage_job(core, command.name, argv, options, base, store)
        return replace(command, spec=spec, count=None)
    is_array = bool(options.get("count"))
    jobs = AsyncJobs(core, files, AsyncTasks(core), definition=definition, is_array=is_array, store=store)
    spec = await jobs.stage(
        script,
        argv,
        expires=False,
        base=command.spec,
        **given,
    )
    if isinstance(command, PutService):
        spec = replace(spec, lost_after_ms=command.spec.lost_after_ms)
    return replace(command, spec=spec)


async def apply_definition(
    core: Core, command: Put, argv: Sequence[str], options: Mapping[str, Any], *, dry_run: bool
) -> Difference:
    """Compare, then upload and write if anything differs. Raises InvalidInput, Denied, Conflict."""
    difference = await _compare(core, command, argv, options)
    if options.get("access") is None:
        _warn_of_lost_access(command, difference)
    if dry_run or not difference.changes:
        return difference
    if command.if_revision not in {None, difference.revision}:
        raise Conflict(f"{command.name} was changed meanwhile; retry")
    command = replace(await staged(core, command, argv, options), if_revision=difference.revision)
    written = await send_typed(partial(core.command, decode=dict), command)
    if getattr(command, "volumes", None):
        await warn_of_namesakes(core, written["revision"])
    return replace(difference, version=written.get("version", 0))


async def _compare(core: Core, command: Put, argv: Sequence[str], options: Mapping[str, Any]) -> Difference:
    """Return what a definition would change. Nothing is uploaded."""
    with IMPORT_LOCK:
        from raftos.client.files import AsyncFiles
        from raftos.client.jobs.differences import explained

    files = AsyncFiles(core)
    unstored: dict[str, bytes | Path] = {}
    planned = await staged(core, command, argv, options, unstored)
    planned.validate()
    difference = await send_typed(lambda each: core.ask(COMPARE, CompareDefinition(each)), planned)
    return replace(difference, changes=await explained(files, difference.changes, unstored))


def _warn_of_lost_access(command: PutService | PutTrigger, difference: Difference) -> None:
    """Warn if a definition without `access` replaces one that gives its program a token."""
    for change in difference.changes:
        if change.field == "access" and change.old and not change.new:
            warn(
                f"this definition takes the access `{change.old}` away from {_qualified_name(command)}; "
                f'if its program calls raftos, add `access = "{change.old}"`'
            )
