"""Tasks as text: table rows, descriptions and outcomes. Text from a task is always sanitized."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from raftos_cli.common.output import Column, print_table
from raftos_cli.common.sanitizer import one_line, sanitize_json

if TYPE_CHECKING:
    from raftos.state.domains.tasks.types import Task, TaskDetail

COLUMNS = (
    Column("ID"),
    Column("STATE"),
    Column("NODE"),
    Column("TRY", number=True),
    Column("EXIT", number=True),
    Column("SINCE", number=True),
    Column("COMMAND"),
)


def print_tasks(tasks: Sequence[Task], items: Mapping[str, str | None]) -> None:
    """Print a table; it has the columns ITEM and REASON if any task has one."""
    now_ms = time.time() * 1000
    columns, rows = list(COLUMNS), [_row(each, now_ms) for each in tasks]
    optional = {
        "ITEM": [items.get(each.id) for each in tasks],
        "REASON": [each.reason or None for each in tasks],
    }
    for title, values in optional.items():
        if any(values):
            columns.append(Column(title, wraps=True))
            rows = [[*row, value] for row, value in zip(rows, values, strict=True)]
    print_table(columns, rows)


def outcome_line(done: TaskDetail) -> str:
    """The id, item and outcome of a task that has ended."""
    item = "" if done.item is None else f" ({one_line(done.item)})"
    return f"{done.id}{item}: {state_text(done)}"


def state_text(done: TaskDetail) -> str:
    """The state of a task with its cause, or the number of an array's tasks in each state."""
    if done.states:
        return ", ".join(f"{count} {state}" for state, count in done.states.items())
    if done.state == "cancelled":
        return "cancelled"
    cause = done.reason or (f"exit code {done.exit_code}" if done.exit_code else "")
    return f"{done.state}: {one_line(cause)}" if cause else done.state


def _row(found: Task, now_ms: float) -> list[Any]:
    ended = found.exit_code if found.state in {"succeeded", "failed"} else None
    return [
        found.id,
        found.state,
        found.node,
        found.attempt or None,
        ended,
        age_text(now_ms - found.since_ms),
        re.sub(r"^raftos-job '?/\.jobs/.*?/[0-9a-f]{64}'? ", "", found.command),
    ]


def age_text(age_ms: float) -> str:
    """Format a duration compactly: `12s`, `5m`, `3h`, `2d`."""
    seconds = max(0, int(age_ms / 1000))
    for unit, size in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= 2 * size:
            return f"{seconds // size}{unit}"
    return f"{seconds}s"


def description(found: TaskDetail) -> str:
    facts: dict[str, Any] = {
        "id": found.id,
        "state": found.state,
        "command": shlex.join(found.argv),
        "item": found.item,
        "node": found.node,
        "exit code": found.exit_code,
        "reason": found.reason,
        "waits for": found.waits_for,
        "after": " ".join(found.after) or None,
        "tasks": state_text(found) if found.states else None,
        "needs": " ".join(f"{name}={amount}" for name, amount in found.needs.items()),
        "where": " ".join(f"{name}={value}" for name, value in found.where.items()) or None,
        "ports": " ".join(f"{name}={port}" for name, port in found.ports.items()) or None,
        "environment": " ".join(found.env) or None,
        "image": found.image or None,
        "secrets": " ".join(f"{name}={variable}" for variable, name in found.secrets.items()) or None,
        "result": None if found.result is None else sanitize_json(msgspec.json.encode(found.result).decode()),
        "used": _usage_text(found),
    }
    width = max(map(len, facts)) + 2
    lines = [f"{name:<{width}}{value}" for name, value in facts.items() if value is not None]
    lines += [
        f"{f'attempt {each.attempt}':<{width}}{each.node}: {each.reason or each.state}"
        for each in found.attempts
        if len(found.attempts) > 1
    ]
    return "\n".join(map(one_line, lines))


def _usage_text(found: TaskDetail) -> str | None:
    if found.usage is None:
        return None
    used = found.usage
    times = f"{used.wall_ms / 1000:.1f} s, CPU {used.cpu_ms / 1000:.1f} s"
    return f"{times}, memory {used.peak_memory >> 20} MiB"
