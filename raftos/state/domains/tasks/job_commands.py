"""The command line of a job, `raftos-job MANIFEST PROGRAM ARG...`: its encoder and its decoder.

A spec that was stored below `JOB_TYPES_SINCE`, or that a client of that level has sent, has no `job`, so it
is decoded from its command. Those levels replay through these patterns, which therefore never change.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from raftos.state.domains.tasks.job_types import Job

MAX_NAME_BYTES = 64
LAUNCHER = "raftos-job"
EMPTY_MANIFEST_SHA256 = "0aa1171c522c8be2a201f975f0a77b69088795787acb40fbede29c4ecfdd2876"
"""The manifest without files, which is the only one that a flow's driver may have."""

_DRIVE_FLOW = ("sh", "-c", 'exec "$RAFTOS_JOB_CLI" flow drive "$@"', "sh")
DRIVE_TRIGGER = ("sh", "-c", 'exec "$RAFTOS_JOB_CLI" flow run-scheduled')

_MANIFEST = re.compile(r"/\.jobs/[^/]+/[^/]+/[0-9a-f]{64}")
_FLOW_DRIVER = re.compile(
    rf"{LAUNCHER}\0[^\0]*/{EMPTY_MANIFEST_SHA256}\0"
    r'sh\0-c\0exec "\$RAFTOS_JOB_CLI" flow drive "\$@"\0sh\0(?:--retry-except=([0-9,]*)\0--\0)?([0-9a-f]{16})'
)
_TRIGGER_DRIVER = re.compile(r'exec "\$RAFTOS_JOB_CLI" [a-z -]*run-scheduled')

_SHELLS = {"sh", "bash"}
_INTERPRETER = re.compile(r"python[0-9.]*|sh|bash|node|perl|ruby|Rscript")
_WORD = re.compile(r"[\w./+-]+", re.ASCII)


def encode(job: Job, program: Sequence[str] = ()) -> tuple[str, ...]:
    """Return the command that launches a job. Without a `program`, a driver gets its own."""
    if job.role == "trigger_driver" and not program:
        program = DRIVE_TRIGGER
    elif job.role == "flow_driver" and not program:
        options = () if job.retried is None else (f"--retry-except={','.join(job.retried)}", "--")
        program = (*_DRIVE_FLOW, *options, job.run)
    return (LAUNCHER, job.manifest, *program)


def decode(argv: Sequence[str]) -> Job | None:
    """Return the job that a command launches; None for a plain command."""
    if not argv or argv[0] != LAUNCHER:
        return None
    manifest = "".join(argv[1:2])
    if found := _FLOW_DRIVER.fullmatch("\0".join(argv)):
        retried = None if found[1] is None else tuple(filter(None, found[1].split(",")))
        return Job(manifest, "flow_driver", run=found[2], retried=retried)
    return Job(manifest, "trigger_driver" if drives_trigger(argv) else "job")


def program_in(argv: Sequence[str]) -> tuple[str, ...]:
    """Return a command without its launcher and manifest, if it has any."""
    return tuple(argv[2:] if argv and argv[0] == LAUNCHER else argv)


def names_manifest(argv: Sequence[str]) -> bool:
    """Whether a command's first argument is the path of a manifest."""
    return len(argv) > 1 and bool(_MANIFEST.fullmatch(argv[1]))


def drives_trigger(argv: Sequence[str]) -> bool:
    """Whether a command ends like that of a trigger's driver."""
    return tuple(argv[2:-1]) == ("sh", "-c") and bool(_TRIGGER_DRIVER.fullmatch(argv[-1]))


def default_name(argv: tuple[str, ...]) -> str:
    """The name of a task's program, or of a job's script."""
    program = program_in(argv)
    scripts = [word for word in program if word.startswith("./")]
    is_job = program != argv
    return program_name((scripts[0],) if is_job and scripts else program)


def program_name(argv: tuple[str, ...]) -> str:
    """The file name of the program, or of the script or module that an interpreter runs."""
    names = [word.rpartition("/")[2] for word in argv[:3]] or [""]
    if names[0] in _SHELLS and len(names) > 2 and names[1] == "-c":
        words = [word for word in _WORD.findall(argv[2][:1024]) if word != "exec"]
        return program_name(tuple(words[:3])) if words else names[0]
    if _INTERPRETER.fullmatch(names[0]) and len(names) > 1:
        if not argv[1].startswith("-"):
            return names[1][:MAX_NAME_BYTES]
        if argv[1] in {"-m", "-u"}:
            return names[-1][:MAX_NAME_BYTES]
    return names[0][:MAX_NAME_BYTES]
