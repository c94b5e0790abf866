"""Tasks as text: table rows, descriptions and outcomes. Text from a task is always sanitized."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any

import msgspec

from raftos.launcher.layout import BUSY_FILE, NOT_KEPT, PATH_CHANGED
from raftos_cli.common.lists import BATCH, batches, print_rows
from raftos_cli.common.output import Column
from raftos_cli.common.sanitizer import one_line, sanitize_json
from raftos_cli.common.sizes import amount_text, readable_size

if TYPE_CHECKING:
    from raftos.client.jobs.checkpoints import StoredCheckpoint
    from raftos.client.tasks.usage import ArrayUsage, UsageSpread
    from raftos.state.domains.tasks.types import Task, TaskAttempt, TaskDetail

COLUMNS = (
    Column("ID"),
    Column("STATE"),
    Column("NODE"),
    Column("TRY", number=True),
    Column("EXIT", number=True),
    Column("SINCE", number=True),
    Column("KIND"),
    Column("NAME"),
    Column("OWNER"),
    Column("COMMAND"),
)


def print_tasks(tasks: Iterable[Task], *, is_sorted: bool = False) -> None:
    """Print a table. It has each of the optional columns if any task has a value, or a later batch may."""
    now_ms = time.time() * 1000
    pages = batches(tasks)
    first = next(pages, [])
    optional = {
        column: value_of
        for column, value_of in _OPTIONAL_COLUMNS.items()
        if len(first) == BATCH or any(map(value_of, first))
    }
    rows = (
        [*_row(each, now_ms), *(value_of(each) for value_of in optional.values())]
        for batch in chain([first], pages)
        for each in (batch if is_sorted else _grouped_by_service(batch))
    )
    print_rows([*COLUMNS, *optional], rows)


def _grouped_by_service(tasks: Sequence[Task]) -> list[Task]:
    groups = dict[str, list["Task"]]()
    for each in tasks:
        groups.setdefault(f"service {each.name}" if each.kind == "service" else each.id, []).append(each)
    return [each for group in groups.values() for each in group]


def _item(task: Task) -> str | None:
    return task.item


def _reason(task: Task) -> str | None:
    return f"waits for {task.waits_for}" if task.waits_for else task.reason or None


def _elapsed(task: Task) -> str | None:
    return _seconds(task.usage.wall_ms) if task.usage else None


def _cpu(task: Task) -> str | None:
    return _seconds(task.usage.cpu_ms) if task.usage else None


def _memory(task: Task) -> str | None:
    return readable_size(task.usage.peak_memory) if task.usage else None


def _seconds(time_ms: int) -> str:
    return f"{time_ms / 1000:.1f} s"


_OPTIONAL_COLUMNS: dict[Column, Callable[[Task], str | None]] = {
    Column("TIME", number=True): _elapsed,
    Column("CPU", number=True): _cpu,
    Column("MEMORY", number=True): _memory,
    Column("EACH FILE"): lambda task: task.each_file or None,
    Column("OUTPUT TO"): lambda task: task.output_to or None,
    Column("NOTIFY"): lambda task: task.notify or None,
    Column("ITEM", wraps=True): _item,
    Column("REASON", wraps=True): _reason,
}


def outcome_line(done: TaskDetail) -> str:
    """Return the id, item and outcome of a task that has ended."""
    item = "" if done.item is None else f" ({one_line(done.item)})"
    return f"{done.id}{item}: {state_text(done)}"


def state_text(done: TaskDetail) -> str:
    """Return the state of a task with its cause, or the number of an array's tasks in each state."""
    if done.states:
        return ", ".join(f"{count} {state}" for state, count in done.states.items())
    if done.state == "cancelled":
        return "cancelled"
    cause = done.reason or (f"exit code {done.exit_code}" if done.exit_code else "")
    return f"{done.state}: {one_line(cause)}" if cause else done.state


def _row(found: Task, now_ms: float) -> list[Any]:
    """Return a task's row in the table."""
    ended = found.exit_code if found.state in {"succeeded", "failed"} else None
    return [
        found.id,
        found.state,
        found.node,
        found.attempt or None,
        ended,
        age_text(now_ms - found.since_ms),
        found.kind,
        found.name or None,
        found.owner or None,
        found.command,
    ]


def age_text(age_ms: float) -> str:
    """Format a duration compactly: `12s`, `5m`, `3h`, `2d`."""
    seconds = max(0, int(age_ms / 1000))
    for unit, size in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= 2 * size:
            return f"{seconds // size}{unit}"
    return f"{seconds}s"


def description(
    found: TaskDetail,
    *,
    is_node_down: bool = False,
    checkpoint: StoredCheckpoint | None = None,
    usage: ArrayUsage | None = None,
) -> str:
    """Format a task's details and attempts for `task show`."""
    facts: dict[str, Any] = {
        "id": found.id,
        "name": found.name or None,
        "kind": found.kind,
        "owner": found.owner or None,
        "state": found.state,
        "command": shlex.join(found.command),
        "each file": (found.job and found.job.each_file) or None,
        "commit": found.commit or None,
        "item": found.item,
        "node": f"{found.node} (not responding; the task may be paused)" if is_node_down else found.node,
        "exit code": found.exit_code,
        "reason": found.reason,
        "output to": found.output_to or None,
        "cancelled by": found.cancelled_by or None,
        "waits for": found.waits_for,
        "retry": _retry_text(found),
        "after": " ".join(found.after) or None,
        "tasks": state_text(found) if found.states else None,
        "needs": ", ".join(amount_text(name, amount) for name, amount in found.needs.items()),
        "where": " ".join(f"{name}={value}" for name, value in found.where.items()) or None,
        "notify": _notify_text(found),
        "preemptible": "yes" if found.preemptible else "no",
        "checkpoint": checkpoint and _checkpoint_text(checkpoint),
        "warning": PATH_CHANGED if checkpoint and checkpoint.path_changed else None,
        "not on": " ".join(found.exclude_nodes or ()) or None,
        "ports": " ".join(f"{name}={port}" for name, port in found.ports.items()) or None,
        "environment": " ".join(found.env) or None,
        "image": found.image or None,
        "secrets": " ".join(f"{name}={variable}" for variable, name in found.secrets.items()) or None,
        "result": None if found.result is None else sanitize_json(msgspec.json.encode(found.result).decode()),
        "used": _usage_text(found),
        **(_array_usage_facts(usage) if usage else {}),
    }
    width = max(map(len, facts)) + 2
    lines = [f"{name:<{width}}{value}" for name, value in facts.items() if value is not None]
    # The facts already describe a sole attempt, unless the task has left its node.
    if len(found.attempts) > 1 or found.node is None:
        lines += [f"{f'attempt {each.attempt}':<{width}}{_attempt_text(each)}" for each in found.attempts]
    return "\n".join(map(one_line, lines))


def _attempt_text(attempt: TaskAttempt) -> str:
    text = f"{attempt.node}: {attempt.reason or attempt.state}"
    return f"{text} (exit code {attempt.exit_code})" if attempt.exit_code else text


def _notify_text(found: TaskDetail) -> str | None:
    """Name the room, and what became of the message once the work has ended."""
    if not found.notify:
        return None
    return found.notify if found.notice == "due" else f"{found.notify} (message {found.notice})"


def _retry_text(found: TaskDetail) -> str | None:
    """Say when a retry's backoff ends; None if it has ended."""
    now_ms = time.time() * 1000
    if not found.retry_at_ms or found.retry_at_ms <= now_ms:
        return None
    end = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(found.retry_at_ms // 1000))
    return f"in {age_text(found.retry_at_ms - now_ms)}, when its backoff ends at {end}"


def _checkpoint_text(checkpoint: StoredCheckpoint) -> str:
    text = "none"
    if checkpoint.attempt:
        age = age_text(time.time() * 1000 - checkpoint.stored_ms)
        text = f"{readable_size(checkpoint.size_bytes)} from attempt {checkpoint.attempt}, {age} old"
    if checkpoint.spare_attempt:
        text += f"; a spare from attempt {checkpoint.spare_attempt}"
    if lost := checkpoint.lost_attempts:
        noun = "attempt" if len(lost) == 1 else "attempts"
        text += f"; {noun} {', '.join(map(str, lost))} ended without storing a last one"
    if checkpoint.busy_file:
        text += f"; {BUSY_FILE.format(checkpoint.busy_file)}"
    if checkpoint.is_undeclared:
        text += f"; {NOT_KEPT}"
    return text


def _usage_text(found: TaskDetail) -> str | None:
    if found.usage is None:
        return None
    used = found.usage
    return f"{_seconds(used.wall_ms)}, CPU {_seconds(used.cpu_ms)}, memory {readable_size(used.peak_memory)}"


def _array_usage_facts(usage: ArrayUsage) -> dict[str, str]:
    """Return the median and the largest value of each measure, by its title."""
    measures: dict[str, tuple[UsageSpread, Callable[[int], str]]] = {
        "time": (usage.wall_ms, _seconds),
        "CPU time": (usage.cpu_ms, _seconds),
        "memory": (usage.peak_memory, readable_size),
    }
    return {
        title: f"median {text(spread.median)}, largest {text(spread.largest)} (task {spread.largest_task})"
        for title, (spread, text) in measures.items()
    }
