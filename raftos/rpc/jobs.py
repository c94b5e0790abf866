"""Jobs and flows: the SDK's rules, for a client that does not have it, such as the dashboard."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from raftos.errors import Conflict, NoQuorum, NotEnabled, NotFound
from raftos.rpc.base import Verb
from raftos.state.command import described
from raftos.state.domains.tasks.flow_types import RunState
from raftos.state.domains.tasks.spec import MAX_COUNT, Id, Spec


class PrepareCopy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Give the copy of a task an edited command and today's stored inputs. Nothing is submitted.

    Like `raftos run`, it claims the items in the output folder. Upload `contents`, and then submit `spec`.
    """

    id: Id
    spec: Annotated[Spec, described("From `tasks.definition`, with the values of its variables.")]
    items: Annotated[tuple[str, ...], described("From `tasks.definition`.", maxItems=MAX_COUNT)] = ()
    command: Annotated[str | None, described("Replaces the program; in shell syntax.")] = None
    manifest: Annotated[dict[str, Any] | None, described("The contents of a job's manifest.")] = None
    name: Annotated[str | None, described("The copy's name.")] = None
    team: Annotated[str | None, described("The team that will own the copy.")] = None
    together: Annotated[int | None, described("The size of its groups.", minimum=1)] = None


class PreparedCopy(msgspec.Struct, frozen=True):
    """`spec` is null if the task is an update, and no item is out of date."""

    spec: Spec | None
    items: list[str] = []
    contents: Annotated[
        dict[str, str], described("The texts of new files beside the manifest, by name.")
    ] = {}


class GetFlowStates(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Get the states of the flow runs on a page of 1,000 keys below `.flows/`, from this member's state."""

    cursor: Annotated[str | None, described("The page's `cursor` for `kv.list`.")] = None


class FlowStates(msgspec.Struct, frozen=True):
    """By key. The oldest runs are missing if those that are not known to have succeeded have 1,000 steps."""

    states: dict[str, RunState]


FLOW_STATES = Verb(name="flows.states", request=GetFlowStates, answer=FlowStates, method="GET")
PREPARE_COPY = Verb(
    name="jobs.prepare_copy",
    request=PrepareCopy,
    answer=PreparedCopy,
    raises=(Conflict, NotFound, NotEnabled, NoQuorum),
)

VERBS = (FLOW_STATES, PREPARE_COPY)
