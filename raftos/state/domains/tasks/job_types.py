"""What a task's spec says about the job that it runs. A plain command has no `Job`."""

from __future__ import annotations

import re
from typing import Annotated, Literal

import msgspec

from raftos.state.command import described

JobRole = Literal["job", "step", "flow_driver", "trigger_driver"]

STEP_KEY = re.compile(r"flow/(?P<run>[0-9a-f]{16})[0-9a-f]{48}/(?P<step>[^/]+)/(?P<generation>[0-9]*)")
"""The idempotency key of a step, by which its flow finds it."""


class Job(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A job: a program that the launcher runs with the files of a manifest.

    The client sets it, so a role grants nothing: a driver must also have a driver's command.
    """

    manifest: Annotated[str, described("The manifest's path in the file store.")]
    role: Annotated[
        JobRole,
        described(
            "A `step` belongs to a flow. A `flow_driver` submits a run's later steps, and a "
            "`trigger_driver` the flow or the array of a trigger's run."
        ),
    ] = "job"
    run: Annotated[str, described("For a step or a flow's driver: the id of the run.")] = ""
    step: Annotated[str, described("For a step: its name.")] = ""
    retried: Annotated[
        tuple[str, ...] | None,
        described("For a flow's driver: retry the run, except for these tasks, which were restarted."),
    ] = None
    flow: Annotated[str, described("For a trigger's driver: the name of its flow.")] = ""
    command: Annotated[
        tuple[str, ...], described("For a trigger's driver: the script and arguments of its array.")
    ] = ()
    each_file: Annotated[str, described("The pattern of the stored files that are its items.")] = ""

    @property
    def folder(self) -> str:
        """The folder with the manifest and the files that it names."""
        return self.manifest.rpartition("/")[0]

    @property
    def root(self) -> str:
        """Its owner's job folder, which also has its outputs."""
        return self.manifest.rsplit("/", 2)[0]

    @property
    def is_driver(self) -> bool:
        return self.role in {"flow_driver", "trigger_driver"}
