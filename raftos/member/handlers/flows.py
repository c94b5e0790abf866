"""Derives the states of flow runs for the dashboard. Any user may write a record, so none is trusted."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import msgspec

from raftos.errors import NotFound, RaftosError
from raftos.member.member import Member
from raftos.rpc.base import Identity
from raftos.rpc.jobs import FLOW_STATES, FlowStates, GetFlowStates
from raftos.state.command import MAX_ROWS
from raftos.state.domains import kv
from raftos.state.domains.tasks.flow_types import KEY_PREFIX, RunState, StepState, listed_state, step_state
from raftos.state.domains.tasks.types import Show, State

_SUBMISSION_ID = r"\A[1-9][0-9]{0,11}\Z"
"""A malformed or huge id would fail the request for every run."""


class _Step(msgspec.Struct, frozen=True):
    after: list[Annotated[int, msgspec.Meta(ge=0)]]
    task: Annotated[str, msgspec.Meta(pattern=_SUBMISSION_ID)] | None = None
    reused: str | None = None


class _Run(msgspec.Struct, frozen=True):
    """The fields of the client's `RunRecord` on which a run's state depends."""

    created_ms: int
    steps: list[_Step]
    succeeded: bool = False
    cancelled: bool = False


class FlowService:
    def __init__(self, member: Member) -> None:
        self._member = member
        self.served = (FLOW_STATES.by(self.states),)

    async def states(self, request: GetFlowStates, who: Identity, deadline: float) -> FlowStates:
        listing = kv.List(KEY_PREFIX, limit=MAX_ROWS, cursor=request.cursor)
        page = await self._member.query_one(who, listing, deadline, "stale")
        runs = _decoded(page)
        states: dict[str, RunState] = {key: "succeeded" for key, run in runs.items() if run.succeeded}
        undecided = _latest({key: run for key, run in runs.items() if not run.succeeded})
        ids = sorted({step.task for run in undecided.values() for step in run.steps if step.task})
        tasks = await self._task_states(who, ids, deadline)
        states |= {key: _state_of(run, tasks) for key, run in undecided.items()}
        return FlowStates(states)

    async def _task_states(self, who: Identity, ids: list[str], deadline: float) -> dict[str, State]:
        """Return the states of those tasks that exist, and that the caller may see."""
        found = await self._member.query(who, [Show(each) for each in ids], "stale", deadline) if ids else []
        for each in found:
            if isinstance(each, RaftosError) and not isinstance(each, NotFound):
                raise each
        return {each.id: each.state for each in found if not isinstance(each, RaftosError)}


def _decoded(page: kv.Page) -> dict[str, _Run]:
    """Return the well-formed records by key."""
    runs = {}
    for item in page.items:
        with suppress(msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
            run = msgspec.json.decode(item.value or b"", type=_Run)
            if all(each < at for at, step in enumerate(run.steps) for each in step.after):
                runs[item.key] = run
    return runs


def _latest(runs: dict[str, _Run]) -> dict[str, _Run]:
    """Return the latest runs whose steps one request may look up."""
    chosen = {}
    steps_left = MAX_ROWS
    for key, run in sorted(runs.items(), key=lambda pair: -pair[1].created_ms):
        if len(run.steps) <= steps_left:
            chosen[key] = run
            steps_left -= len(run.steps)
    return chosen


def _state_of(run: _Run, tasks: dict[str, State]) -> RunState:
    states: list[StepState] = []
    for step in run.steps:
        if step.task in tasks:
            states.append(step_state(tasks[step.task], [states[at] for at in step.after]))
        elif step.task:
            states.append("expired")
        elif step.reused:
            states.append("succeeded")
        else:
            states.append("cancelled" if run.cancelled else "unsubmitted")
    return listed_state(states)
