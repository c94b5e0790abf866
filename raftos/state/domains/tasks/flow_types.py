"""The states of a flow's steps, and the rule by which clients and members derive the run's from them."""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

from raftos.state.domains.tasks.list_types import State

StepState = State | Literal["skipped", "expired", "unsubmitted"]
RunState = Literal["running", "succeeded", "failed", "cancelled", "incomplete", "expired"]

KEY_PREFIX = ".flows/"
"""Of the keys with the records of runs."""
UNSUCCESSFUL = frozenset({"failed", "cancelled", "skipped", "expired"})
ACTIVE = frozenset({"pending", "assigned", "running"})


def step_state(task: State, dependencies: Collection[StepState]) -> StepState:
    """Return the state of a step that has a task. That task fails if a dependency does not succeed."""
    return "skipped" if task == "failed" and not UNSUCCESSFUL.isdisjoint(dependencies) else task


def run_state(steps: Collection[StepState]) -> RunState:
    states = set(steps)
    if states & ACTIVE:
        return "running"
    if "cancelled" in states and "failed" not in states:
        return "cancelled"
    if states & UNSUCCESSFUL:
        return "failed"
    return "incomplete" if "unsubmitted" in states else "succeeded"


def listed_state(steps: Collection[StepState]) -> RunState:
    """Like `run_state`, but `expired` if the run has failed only because its outcome is no longer known."""
    state = run_state(steps)
    is_unknown = state == "failed" and UNSUCCESSFUL.intersection(steps) == {"expired"}
    return "expired" if is_unknown else state
