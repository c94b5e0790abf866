"""Formats a failure report as a chat message.

From `CAUSES_SINCE`, the leader does so. Level 13 did it while applying, and replays through this module. So
before you change a word, copy the module to `state/compat` for that level.
"""

from __future__ import annotations

import re

from raftos.state.domains.tasks.causes import TIME_LIMIT_CODE, Cause
from raftos.state.domains.tasks.failure_reports import Counts, FailureReport
from raftos.state.domains.tasks.spec import name_of
from raftos.state.domains.tasks.types import MAX_COMMAND_CHARACTERS

_UNSAFE = re.compile(r'["\\\x00-\x1f\x7f-\x9f\u200e\u200f\u2028-\u202e\u2066-\u2069]')
"""What could end a quotation or a line, or reorder it. A list, because Unicode's categories change."""

_PHRASES = {
    Cause.UNREACHABLE: "its node was lost",
    Cause.MEMORY: "it ran out of memory",
    Cause.NOT_STORED: "its outputs could not be stored",
    Cause.TIME_LIMIT: f"exit code {TIME_LIMIT_CODE}, as at a time limit",
}


def compose(report: FailureReport) -> str:
    counts = _listed(report.steps, "step") if report.steps else _listed(report.tasks, "task")
    return "\n".join((
        f"{_title(report)} failed: {counts}.",
        f"First failure: {_place(report)}: {_cause(report)}.",
        f"Details: raftos {_command(report)}",
    ))  # fmt: skip


def _quoted(text: str) -> str:
    """Quote a user's text on one line, with the escapes of JSON."""

    def escape(found: re.Match[str]) -> str:
        return f"\\{found[0]}" if found[0] in '"\\' else f"\\u{ord(found[0]):04x}"

    ellipsis = "..." if len(text) > MAX_COMMAND_CHARACTERS else ""
    return f'"{_UNSAFE.sub(escape, text[:MAX_COMMAND_CHARACTERS])}{ellipsis}"'


def _title(report: FailureReport) -> str:
    noun = "run " if report.kind in {"trigger", "flow"} else ""
    return f"{report.kind.capitalize()} {_quoted(report.name)} ({noun}{report.id})"


def _listed(counts: Counts, noun: str) -> str:
    succeeded = counts.total - counts.failed - counts.skipped - counts.cancelled
    others = {"succeeded": succeeded, "skipped": counts.skipped, "cancelled": counts.cancelled}
    phrases = [f"{counts.failed} of {counts.total} {noun}{'' if counts.total == 1 else 's'} failed"]
    phrases += [f"{count} {state}" for state, count in others.items() if count]
    return ", ".join(phrases)


def _place(report: FailureReport) -> str:
    """Name the failed task, with its step and its item."""
    words = [f"task {name_of(report.first.task)}"]
    if report.step is not None:
        counts = f" ({_listed(report.tasks, 'task')})" if report.is_array else ""
        words.insert(0, f"step {_quoted(report.step)}{counts}")
    if report.is_driver:
        words.append("which submits the work")
    if report.first.item is not None:
        words.append(f"item {_quoted(report.first.item)}")
    return ", ".join(words)


def _cause(report: FailureReport) -> str:
    first = report.first
    if first.is_skipped:
        return "a task that it waited for did not succeed"
    other = "its node could not run it" if first.exit_code is None else f"exit code {first.exit_code}"
    return _PHRASES.get(first.cause, other)


def _command(report: FailureReport) -> str:
    if report.step is not None:
        return f"flow show {report.flow}"
    if report.is_array:
        return f"task ls {report.submission} --state failed"
    return f"task show {report.submission}"
