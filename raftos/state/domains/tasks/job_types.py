"""What a task's spec says about the job that it runs. A plain command has no `Job`."""

from __future__ import annotations

import re
from typing import Annotated, Literal

import msgspec

from raftos.state.command import described

JobRole = Literal["job", "step", "flow_driver", "trigger_driver"]

STEP_KEY = re.compile(r"flow/(?P<run>[0-9a-f]{16})[0-9a-f]{48}/(?P<step>[^/]+)/(?P<generation>[0-9]*)")
"""The idempotency key of a step, by which its flow finds it."""


KNOWN_FAILURES_CODE = 90
"""The exit code of a trigger's driver that has left out items, because their failure was reported before."""
LIMIT_REACHED_CODE = 91
"""The exit code of a trigger's driver whose work was rejected by a limit or a quota."""
REJECTED_VARIABLE = "RAFTOS_TRIGGER_WAS_REJECTED"
"""Set for a watching trigger's driver if the previous one has exited with that code, which was reported."""

BatchMode = Literal["all", "reuse", "update"]


class Batch(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A job's place among the runs of its output folder. Its retries and copies keep that place."""

    name: Annotated[str, described("The name of its pipeline.")]
    as_of: Annotated[int, described("From `tasks.begin_run`, before it listed its inputs.", minimum=1)]
    mode: Annotated[
        BatchMode, described("Unless `all`, it skips items, and deletes the former outputs of the others.")
    ] = "all"


class Recipe(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Digests of what a job's tasks get, except its variables, whose values a reader could otherwise test."""

    script: Annotated[str, described("Of the script, with the libraries that it lists.")] = ""
    libraries: Annotated[str, described("Of the project's other files and its libraries.")] = ""
    settings: Annotated[str, described("Of the command, secrets, image and shared inputs.")] = ""
    inputs: Annotated[str, described("The staged file with the digest of each item's own inputs.")] = ""
    project: Annotated[str, described("Where the script is from; empty for a trigger or a flow.")] = ""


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
    script_sha256: Annotated[str, described("For the origin of its results: the script's hash.")] = ""
    recipe: Annotated[Recipe | None, described("Null for a copy, whose command may have been edited.")] = None
    batch: Annotated[Batch | None, described("For a job with `output_to`.")] = None
    updates: Annotated[bool, described("For a trigger's driver: it runs only what is out of date.")] = False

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
