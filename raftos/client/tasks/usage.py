"""Sorts listed tasks by what they used, and summarizes the use of an array."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Literal

import msgspec

from raftos.state.domains.tasks.types import Task

SortKey = Literal["time", "cpu", "memory", "item"]
_FIELDS = {"time": "wall_ms", "cpu": "cpu_ms", "memory": "peak_memory"}


class UsageSpread(msgspec.Struct, frozen=True):
    """One measure of an array's tasks. `largest_task` is the id of the task with the largest value."""

    median: int
    largest: int
    largest_task: str


class ArrayUsage(msgspec.Struct, frozen=True):
    """What the last attempts of `count` finished tasks used. Memory is in bytes."""

    count: int
    wall_ms: UsageSpread
    cpu_ms: UsageSpread
    peak_memory: UsageSpread


def sorted_tasks(tasks: Sequence[Task], key: SortKey) -> list[Task]:
    """Sort by item, or by a measure with the largest first. Tasks without a value come last."""
    if key == "item":
        return sorted(tasks, key=lambda task: (task.item is None, task.item or ""))
    field = _FIELDS[key]
    return sorted(tasks, key=lambda task: getattr(task.usage, field, -1), reverse=True)


def array_usage(tasks: Sequence[Task]) -> ArrayUsage | None:
    """Summarize the tasks that have a measured attempt; None if none has."""
    measured = [task for task in tasks if task.usage]
    if not measured:
        return None
    return ArrayUsage(len(measured), **{field: _spread(measured, field) for field in _FIELDS.values()})


def _spread(tasks: Sequence[Task], field: str) -> UsageSpread:
    values = [getattr(task.usage, field) for task in tasks]
    largest = max(values)
    return UsageSpread(round(statistics.median(values)), largest, tasks[values.index(largest)].id)
