"""Why an attempt has ended.

From `CAUSES_SINCE`, the leader classifies each report before it enters the log, and the state stores the
cause beside the text, which is then only for people. Earlier entries and rows have only the text, so the
phrases below never change.
"""

from __future__ import annotations

from enum import StrEnum

from raftos.state.domains.tasks.spec import KILLED, PREEMPTED, RESULT_DROPPED, WAS_PAUSED

TIME_LIMIT_CODE = 124
LAUNCHER_FAILED = 125
"""Repeats `launcher/layout.py`. Clients fetch the outputs of a task that has failed with this code."""
NOT_STORED = "cannot store its outputs"
UNREACHABLE = "could not be reached"
OVER_MEMORY = "it used more memory than it requested"
NODE_OOM = "the node ran out of memory, and the kernel killed a process of this task"


class Cause(StrEnum):
    """The values are stored."""

    EXIT = "exit"
    """The command failed within its limits."""
    TIME_LIMIT = "time_limit"
    MEMORY = "memory"
    NOT_STORED = "not_stored"
    """The command succeeded, but its outputs could not be copied to `output_to`."""
    UNREACHABLE = "unreachable"
    """The cluster ended the attempt, because its node did not respond."""
    UNOBSERVED = "unobserved"
    """Its node has reported no exit, for example because it could not start the command."""
    PREEMPTED = "preempted"
    KILLED = "killed"
    """It was cancelled by force."""
    SUCCESS = "success"
    PAUSED = "paused"
    """It succeeded after a pause."""
    RESULT_DROPPED = "result_dropped"
    """It succeeded, but its result could not be stored."""
    SUPERSEDED = "superseded"
    """It succeeded, but `output_to` keeps newer files instead of some or all of its outputs."""
    REPLACED = "replaced"
    """It succeeded, and has deleted former outputs of its item."""

    @property
    def is_limit(self) -> bool:
        """Whether the command ran out of time or memory, which does not suggest that its node is broken."""
        return self in {Cause.TIME_LIMIT, Cause.MEMORY}


def classify(exit_code: int | None, reason: str | None) -> Cause:
    """Return the cause of an attempt's end, from its exit code and its text."""
    text = reason or ""
    if exit_code is None:
        return Cause.UNREACHABLE if UNREACHABLE in text else Cause.UNOBSERVED
    if exit_code == 0:
        if text.startswith(WAS_PAUSED):
            return Cause.PAUSED
        return Cause.RESULT_DROPPED if text.startswith(RESULT_DROPPED) else Cause.SUCCESS
    if text.startswith((OVER_MEMORY, NODE_OOM)):
        return Cause.MEMORY
    if exit_code == LAUNCHER_FAILED and text.startswith(NOT_STORED):
        return Cause.NOT_STORED
    return Cause.TIME_LIMIT if exit_code == TIME_LIMIT_CODE else Cause.EXIT


def stored_cause(cause: str | None, exit_code: int | None, reason: str | None) -> Cause:
    """Return the cause in the columns of an ended attempt."""
    return Cause(cause) if cause else classify(exit_code, reason)


def stored_mark(cause: str | None, reason: str | None) -> Cause | None:
    """Return PREEMPTED or KILLED if a task's columns have that mark. Clearing `reason` removes it."""
    if reason is None:
        return None
    if cause:
        return Cause(cause) if cause in {Cause.PREEMPTED, Cause.KILLED} else None
    if reason.startswith(PREEMPTED):
        return Cause.PREEMPTED
    return Cause.KILLED if reason == KILLED else None
