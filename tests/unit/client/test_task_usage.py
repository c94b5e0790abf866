"""Sorting tasks by what they used, and the summary of an array."""

import pytest

from raftos.client.tasks.usage import UsageSpread, array_usage, sorted_tasks
from raftos.state.domains.tasks import Task, Usage


def task(number, item, usage):
    return Task(f"8.{number}", "succeeded", "n1", 1, 0, None, 0, "true", item=item, usage=usage)


TASKS = [
    task(1, "c", None),
    task(2, "d", Usage(wall_ms=900, cpu_ms=0, peak_memory=20)),
    task(3, None, Usage(wall_ms=100, cpu_ms=70, peak_memory=90)),
    task(4, "a", Usage(wall_ms=200, cpu_ms=80, peak_memory=10)),
]


@pytest.mark.parametrize(
    ("key", "numbers"), [("time", "2431"), ("cpu", "4321"), ("memory", "3241"), ("item", "4123")]
)
def test_tasks_without_a_value_are_sorted_last(key, numbers):
    assert "".join(each.id[-1] for each in sorted_tasks(TASKS, key)) == numbers


def test_summary_covers_only_measured_tasks():
    usage = array_usage(TASKS)
    assert usage.count == 3
    assert usage.wall_ms == UsageSpread(median=200, largest=900, largest_task="8.2")
    assert usage.peak_memory == UsageSpread(median=20, largest=90, largest_task="8.3")
    assert array_usage(TASKS[:3]).cpu_ms.median == 35
    assert array_usage(TASKS[:1]) is None
