"""Decides whether finished work is a new failure, and formats its notification.

A room has other readers than the task's owner, and a task's `reason` can be its last line of output. So a
message has only names, counts, an item and fixed phrases. Every member derives the same text, which is
therefore part of `FAILURE_NOTICES_SINCE`.
"""

from __future__ import annotations

import re
import sqlite3
from collections import Counter
from typing import NamedTuple

from raftos.state.domains.tasks.causes import (
    LAUNCHER_FAILED,
    NODE_OOM,
    NOT_STORED,
    OVER_MEMORY,
    TIME_LIMIT_CODE,
    UNREACHABLE,
)
from raftos.state.domains.tasks.naming import identity_of
from raftos.state.domains.tasks.parts import Part, current
from raftos.state.domains.tasks.spec import FAILED, MAX_ARRAY, NUMBER_BITS, name_of
from raftos.state.domains.tasks.types import MAX_COMMAND_CHARACTERS

DUE = "due"
"""The `notice` of a submission whose end has yet to be reviewed."""

_FIRST_FAILURE = f"""
SELECT id, item, exit_code, ifnull(reason, ''), node IS NULL FROM tasks
WHERE id BETWEEN ?1 << {NUMBER_BITS} AND ?1 << {NUMBER_BITS} | {MAX_ARRAY}
    AND state = {FAILED} AND since_ms >= ?2
ORDER BY since_ms, id LIMIT 1
"""
_UNSAFE = re.compile(r'["\\\x00-\x1f\x7f-\x9f\u200e\u200f\u2028-\u202e\u2066-\u2069]')
"""What could end a quotation or a line, or reorder it. A list, because Unicode's categories change."""


class Failure(NamedTuple):
    task: int
    item: bytes | None
    exit_code: int | None
    reason: str
    is_skipped: bool
    """It never ran, because a dependency did not succeed."""

    @property
    def cause(self) -> str:
        if self.is_skipped:
            return "a task that it waited for did not succeed"
        if self.exit_code is None:
            return "its node was lost" if UNREACHABLE in self.reason else "its node could not run it"
        if self.reason.startswith((OVER_MEMORY, NODE_OOM)):
            return "it ran out of memory"
        if self.exit_code == LAUNCHER_FAILED and self.reason.startswith(NOT_STORED):
            return "its outputs could not be stored"
        if self.exit_code == TIME_LIMIT_CODE:
            return f"exit code {TIME_LIMIT_CODE}, as at a time limit"
        return f"exit code {self.exit_code}"


def message(db: sqlite3.Connection, parts: list[Part]) -> str | None:
    """Return the message about ended work; None if it was cancelled, or has no unreported failure."""
    work = current(parts)
    drivers = [part for part in parts if part.role != "work"]
    failures = [(part, found) for part in (*work, *drivers) if (found := _new_failure(db, part))]
    if len(parts) > 1 or parts[0].flow:
        failures = [(part, found) for part, found in failures if not found.is_skipped]
    if any(part.notice == DUE and _was_cancelled(db, part) for part in parts):
        # A trigger's driver cancels its work at its time limit, which is a failure.
        failures = [
            (part, found)
            for part, found in failures
            if part.role == "trigger driver" and found.exit_code == TIME_LIMIT_CODE
        ]
    if not failures:
        return None
    part, first = failures[0]
    # A trigger runs a job with stored inputs as a flow of one step, which its user knows only as an array.
    has_steps = len(work) > 1 or any(each.step and not each.kept.array for each in work)
    counts = _step_counts(db, work) if has_steps else _task_counts(work[0] if work else part)
    step = part.step if has_steps else None
    return "\n".join((
        f"{_title(parts)} failed: {counts}.",
        f"First failure: {_place(part, step, first)}: {first.cause}.",
        f"Details: raftos {_command(part, step)}",
    ))  # fmt: skip


def _first_failure(db: sqlite3.Connection, part: Part, since_ms: int = 0) -> Failure | None:
    row = db.execute(_FIRST_FAILURE, (part.id, since_ms)).fetchone() if part.failed else None
    return Failure(*row) if row else None


def _new_failure(db: sqlite3.Connection, part: Part) -> Failure | None:
    """Return the first failure since a part was submitted or retried, unless that was reviewed."""
    return _first_failure(db, part, part.started_ms) if part.notice == DUE else None


def _was_cancelled(db: sqlite3.Connection, part: Part) -> bool:
    """Whether it was cancelled on request, and not because of its own failures or a dependency."""
    if not part.ending:
        return False
    limit = part.kept.spec.max_failures
    if limit and part.failed >= limit:
        return False
    first = _first_failure(db, part)
    return first is None or not first.is_skipped


def _quoted(text: str) -> str:
    """Quote a user's text on one line, with the escapes of JSON."""

    def escape(found: re.Match[str]) -> str:
        return f"\\{found[0]}" if found[0] in '"\\' else f"\\u{ord(found[0]):04x}"

    ellipsis = "..." if len(text) > MAX_COMMAND_CHARACTERS else ""
    return f'"{_UNSAFE.sub(escape, text[:MAX_COMMAND_CHARACTERS])}{ellipsis}"'


def _title(parts: list[Part]) -> str:
    """Name the whole work. A trigger's run precedes what it submits."""
    first = parts[0]
    kind, name = identity_of(first.kept, first.key)
    if kind == "trigger":
        return f"Trigger {_quoted(name)} (run {first.id})"
    if first.flow:
        return f"Flow {_quoted(first.kept.name)} (run {first.flow})"
    return f"{'Job' if kind == 'job' else 'Task'} {_quoted(name)} ({first.id})"


def _step_counts(db: sqlite3.Connection, work: list[Part]) -> str:
    states = Counter(_state_of_step(db, part) for part in work)
    return _listed(len(work), "step", states["failed"], states["skipped"], states["cancelled"])


def _state_of_step(db: sqlite3.Connection, part: Part) -> str:
    if first := _first_failure(db, part):
        return "skipped" if first.is_skipped else "failed"
    return "cancelled" if part.cancelled else "succeeded"


def _task_counts(part: Part) -> str:
    return _listed(part.total, "task", part.failed, 0, part.cancelled)


def _listed(total: int, noun: str, failed: int, skipped: int, cancelled: int) -> str:
    others = {"succeeded": total - failed - skipped - cancelled, "skipped": skipped, "cancelled": cancelled}
    phrases = [f"{failed} of {total} {noun}{'' if total == 1 else 's'} failed"]
    phrases += [f"{count} {state}" for state, count in others.items() if count]
    return ", ".join(phrases)


def _place(part: Part, step: str | None, failure: Failure) -> str:
    """Name a failed task, with its step and its item."""
    words = [f"task {name_of(failure.task)}"]
    if step is not None:
        counts = f" ({_task_counts(part)})" if part.kept.array else ""
        words.insert(0, f"step {_quoted(step)}{counts}")
    if part.role != "work":
        words.append("which submits the work")
    if failure.item is not None:
        words.append(f"item {_quoted(failure.item.decode())}")
    return ", ".join(words)


def _command(part: Part, step: str | None) -> str:
    if step is not None:
        return f"flow show {part.flow}"
    return f"task ls {part.id} --state failed" if part.kept.array else f"task show {part.id}"
