"""Why an attempt has failed.

Agents report only an exit code and a text, and the state stores nothing else. So the cause is derived here
and nowhere else, and these phrases never change.
"""

from __future__ import annotations

from enum import Enum, auto

from raftos.state.domains.tasks.spec import KILLED

TIME_LIMIT_CODE = 124
LAUNCHER_FAILED = 125
"""Repeats `launcher/layout.py`. Clients fetch the outputs of a task that has failed with this code."""
NOT_STORED = "cannot store its outputs"
UNREACHABLE = "could not be reached"
OVER_MEMORY = "it used more memory than it requested"
NODE_OOM = "the node ran out of memory, and the kernel killed a process of this task"


class Cause(Enum):
    CRASH = auto()
    """The command failed within its limits."""
    LIMIT = auto()
    """It ran out of time or memory, which does not suggest that its node is broken."""
    UNKNOWN = auto()
    """No failure of the command was observed, as when its node is lost."""


def ended_without_report(exit_code: int | None, reason: str | None) -> bool:
    """Whether the cluster ended a started attempt because its node was unreachable."""
    # A cancellation by force replaces the reason, and a node that kills a task reports an exit code.
    return exit_code is None and (reason == KILLED or UNREACHABLE in (reason or ""))


def cause_of(exit_code: int | None, reason: str | None) -> Cause:
    """Classify the outcome of an unsuccessful attempt."""
    if not exit_code:
        return Cause.UNKNOWN
    if exit_code == TIME_LIMIT_CODE or (reason or "").startswith((OVER_MEMORY, NODE_OOM)):
        return Cause.LIMIT
    return Cause.CRASH
