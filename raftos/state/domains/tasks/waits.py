"""The texts that say what a pending task waits for, and the kind of each wait.

The state stores only the text. So a text's kind is derived here and nowhere else, and these phrases never
change. Only queries use the kind.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto

CAPACITY = "free capacity"
OWNER_TASKS = "its owner's other tasks to end"
RETRY_BACKOFF = "its retry backoff to end"
GROUP_STOP = "its retry, once its group has stopped"

_DEPENDENCIES = " to succeed"
_FAILED_DEPENDENCY = ", which it waited for, did not succeed"
_REASON = "waits for "


class WaitKind(Enum):
    CAPACITY = auto()
    OWNER_TASKS = auto()
    RETRY = auto()
    DEPENDENCIES = auto()
    BLOCKED = auto()
    """Any other wait. It lasts until a user provides something, such as a node or a secret."""


_KINDS = {
    CAPACITY: WaitKind.CAPACITY,
    OWNER_TASKS: WaitKind.OWNER_TASKS,
    RETRY_BACKOFF: WaitKind.RETRY,
    GROUP_STOP: WaitKind.RETRY,
}


def for_dependencies(ids: Iterable[str]) -> str:
    """Return the `waits_for` of a task that waits for these submissions."""
    return ", ".join(ids) + _DEPENDENCIES


def as_reason(waits_for: str) -> str:
    """Turn a task's `waits_for` into the `reason` of a trigger's run."""
    return waits_for and _REASON + waits_for


def kind_of(text: str) -> WaitKind:
    """Classify a task's `waits_for`, or the result of `as_reason`. Details follow a semicolon."""
    phrase = text.removeprefix(_REASON).partition(";")[0]
    if phrase[:1].isdecimal() and phrase.endswith(_DEPENDENCIES):
        return WaitKind.DEPENDENCIES
    return _KINDS.get(phrase, WaitKind.BLOCKED)


def is_blocked(text: str | None) -> bool:
    """Whether there is a wait that does not end automatically."""
    return kind_of(text) is WaitKind.BLOCKED if text else False


def failed_dependency(submission: int) -> str:
    """Return the `reason` of a task that is skipped because `submission` did not succeed."""
    return f"{submission}{_FAILED_DEPENDENCY}"


def is_skipped(reason: str | None) -> bool:
    """Whether a task's `reason` came from `failed_dependency`."""
    return reason is not None and reason.endswith(_FAILED_DEPENDENCY)
