"""The stored plan of a trigger with a flow or stored inputs, and its steps as their user wrote them."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Awaitable, Callable

import msgspec
from msgspec.structs import replace

from raftos.client.flows.records import Manifest, PlannedStep
from raftos.errors import NotFound
from raftos.launcher import layout
from raftos.state.domains.tasks.job_commands import program_in
from raftos.state.domains.triggers import VARIABLE_PREFIX, WATCH_CAUSE

PLAN_FILE = "flow.json"
DATA_VARIABLE = f"{VARIABLE_PREFIX}DATA"
CAUSE_VARIABLE = f"{VARIABLE_PREFIX}CAUSE"
_WITHHELD_DATA = '{"events": [], "complete": false}'
"""Stands for the data in a manifest, which other users may be able to read."""

Read = Callable[[str], Awaitable[bytes]]
"""Returns the staged file with a hash. Raises NotFound, Denied."""


class Plan(msgspec.Struct, frozen=True):
    manifest: Manifest
    contents: list[str]
    """The hashes of the steps' files, which are pinned beside the plan."""

    def run_of(self, task: str, folder: str) -> Manifest:
        """Return the manifest of a task's run, staged in `folder`.

        All attempts of the task get the same run.
        """
        variables = {name: value for name, value in os.environ.items() if name.startswith(VARIABLE_PREFIX)}
        trigger_task = None
        if variables.get(CAUSE_VARIABLE) == WATCH_CAUSE:  # The changed paths are only for the driver.
            variables[DATA_VARIABLE] = "{}"
        elif variables.get(DATA_VARIABLE, "{}") != "{}":
            variables[DATA_VARIABLE] = _WITHHELD_DATA
            trigger_task = task
        steps = []
        for step in self.manifest.steps:
            program, path, *command = step.arguments["argv"]
            argv = [program, f"{folder}/{path.rpartition('/')[2]}", *command]
            env = {**step.arguments.get("env", {}), **dict(sorted(variables.items()))}
            arguments = {**step.arguments, "argv": argv, "env": env}
            steps.append(replace(step, arguments=arguments, trigger_task=trigger_task))
        return replace(self.manifest, nonce=hashlib.sha256(task.encode()).hexdigest()[:32], steps=steps)


class TriggerStep(msgspec.Struct, frozen=True, omit_defaults=True):
    """A step of a trigger's flow, or its one array, which has no name. `inputs` are stored paths."""

    name: str
    command: tuple[str, ...]
    after: tuple[str, ...] = ()
    each_file: str | None = None
    inputs: tuple[str, ...] = ()
    output_to: str | None = None
    update: bool = False


def as_defined(step: PlannedStep) -> TriggerStep:
    stored = step.stored
    return TriggerStep(
        name="" if step.is_plain_job else step.name,
        command=stored.template if stored else step.template or program_in(step.arguments["argv"]),
        after=step.after,
        each_file=stored.each_file if stored else None,
        inputs=stored.paths if stored else (),
        output_to=step.arguments.get("output_to"),
        update=step.updates,
    )


async def read_plan(read: Read, manifest_sha256: str) -> Plan:
    """Return the plan of the driver with this manifest. Raises NotFound, Denied."""
    try:
        manifest = msgspec.json.decode(await read(manifest_sha256), type=layout.Manifest)
        sha256, _ = manifest["files"][PLAN_FILE]
        return msgspec.json.decode(await read(sha256), type=Plan)
    except (msgspec.DecodeError, KeyError) as error:
        raise NotFound("the trigger's stored plan is damaged; define the trigger again") from error
