"""The registry of nodes that run tasks: their capacity, liveness and drain status.

An agent is the part of a daemon that runs tasks; a member's agent has the member's id. Tasks and users refer
to a node by name, so an id keeps its name until the agent is removed (`agents.forget`).

| state | register | mark down  | mark alive | forget     |
|-------|----------|------------|------------|------------|
| -     | alive    | -          | -          | -          |
| alive | alive    | down       | `conflict` | `conflict` |
| down  | alive    | `conflict` | alive      | -          |

Another agent may take over the name of one that is down, because a restarted container has a new id.

The domain also stores the **term of the leader** that runs the planners (tally `cluster.term`), as a fencing
token. A leader claims its term (`agents.lead`) before it promises anything to an agent. Planner commands
carry their term and are rejected once a later term was claimed, so a deposed leader's plans have no effect.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import (
    ACTORS_SINCE,
    AGENT_EXPIRY_SINCE,
    AGENT_HOLDERS_SINCE,
    AGENT_LEVELS_SINCE,
    DRAINS_SINCE,
    GROUPS_SINCE,
    REFUSALS_SINCE,
    TASKS_SINCE,
)
from raftos.state import features
from raftos.state.command import MAX_ROWS, Answers, Command, Event, Query, described
from raftos.state.compat.messages import reworded
from raftos.state.domains.access.types import Expired
from raftos.state.features import since
from raftos.state.features import since as since_level
from raftos.state.limits import check_count, check_name, check_number, check_text, shown

AGENTS = "agents.known"
MAX_AGENTS = 10_000
MAX_TEXT_BYTES = 256
MAX_DEADLINE_MS = 365 * 86_400_000
"""A longer drain needs no deadline."""
MAX_NAMES = 64
"""The maximum number of resources, and of labels, of one agent."""

ENCRYPTED = "disk_encrypted"
"""The node label that is `yes` if the node's data directory is encrypted with fscrypt."""
PRIVATE_UIDS = "private_uids"
"""The node label that is `yes` if the node runs each principal's tasks under a separate uid."""
PRIVATE_TMP = "private_tmp"
CONTAINERS = "containers"
VOLUME_ROOT = "volume_root"
TMUX = "tmux"
ENFORCES = "enforces"
"""The node label that lists the resource limits (cpu, memory, pids) that the node's kernel enforces."""
ALL_LIMITS = "cpu,memory,pids"
SHUTTING_DOWN = "shutting_down"
"""The node label that is `yes` while an agent drains before it exits. The scheduler treats the node as
drained. Unlike `agents.drain`, this ends with the node's next registration.
"""
ISOLATED = "isolated"
"""The node label that is `yes` if the node's tasks run as a different user than its daemon. Without that
separation a task could read the daemon's files, including the cluster secret, so such a node runs only an
admin's tasks.
"""

State = Literal["alive", "down"]
Term = Annotated[int, described("The term of the leader that proposes the command.", minimum=1)]
Name = Annotated[str, described("The name of the node; unique.", minLength=1, maxLength=MAX_TEXT_BYTES)]
Level = Annotated[
    int | msgspec.UnsetType,
    described("The feature level of the tasks that the node can run; 2 if absent."),
    since(AGENT_LEVELS_SINCE),
]
Address = Annotated[
    str | msgspec.UnsetType,
    described("The IP address at which the node's tasks are reached."),
    since(GROUPS_SINCE),
]
Holder = Annotated[
    str | msgspec.UnsetType,
    described("Identifies the boot and the directory of the process that holds the node's id."),
    since(AGENT_HOLDERS_SINCE),
]
_ADDRESS = re.compile("[0-9a-f:.]{2,45}")


def _check_name(request: Mark | Drain | Undrain | Forget | Get) -> None:
    check_name("name", request.name, MAX_TEXT_BYTES)


# Commands that change the agent registry through the Raft log


class Lead(Command, frozen=True, tag="agents.lead"):
    """Record a new leader's term, so that scheduling commands of earlier leaders are rejected.

    Rejected with `conflict` if a later term is already recorded.
    """

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    term: Term

    def validate(self) -> None:
        check_number("term", self.term, 1)


class Register(Command, frozen=True, tag="agents.register"):
    """Register an agent and its capacity, and mark it alive.

    Rejected with `conflict` when another agent that is alive has the name, or when the id has another name,
    and with `limit_reached` when there are too many agents.
    """

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    id: Annotated[str, described("The generated id, which never changes.")]
    name: Name
    endpoint: Annotated[str, described("The URL of the agent's API; empty if it does not listen.")] = ""
    version: Annotated[str, described("The agent's raftos version.")] = ""
    capacity: Annotated[dict[str, int], described("The resources available to tasks, by name.")] = (
        msgspec.field(default_factory=dict)
    )
    labels: Annotated[dict[str, str], described("The labels that tasks can select.")] = msgspec.field(
        default_factory=dict
    )
    level: Level = msgspec.UNSET
    address: Address = msgspec.UNSET
    holder: Holder = msgspec.UNSET

    def validate(self) -> None:
        if self.level is not msgspec.UNSET:
            check_number("level", self.level, TASKS_SINCE)
        if self.address is not msgspec.UNSET and not _ADDRESS.fullmatch(self.address):
            raise InvalidInput(f"the address {shown(self.address)} is not an IP address")
        for what in ("id", "name"):
            text = getattr(self, what)
            check_name(what, text, MAX_TEXT_BYTES)
            # Allow only printable ASCII, so that a name is displayed unambiguously in tables and URLs.
            if not text.isascii() or " " in text:
                raise InvalidInput(
                    reworded(
                        "agent_text",
                        "the {what} may contain only printable ASCII characters, without spaces",
                        what=what,
                    )
                )
        check_text("endpoint", self.endpoint, MAX_TEXT_BYTES)
        check_text("version", self.version, MAX_TEXT_BYTES)
        check_count("resources", len(self.capacity), 0, MAX_NAMES)
        check_count("labels", len(self.labels), 0, MAX_NAMES)
        for name, amount in self.capacity.items():
            check_name("name of a resource", name, MAX_TEXT_BYTES)
            check_number(name, amount, 0)
        for label, value in self.labels.items():
            check_name("label", label, MAX_TEXT_BYTES)
            check_text(f"label {shown(label)}", value, MAX_TEXT_BYTES)
        if "node" in self.labels:
            raise InvalidInput(
                reworded("node_label", "the label `node` is reserved for the node's name; remove it")
            )


class Mark(Command, frozen=True, tag="agents.mark"):
    """Record that an agent went down or came back.

    Rejected with `conflict` when it is already in that state.
    """

    since: ClassVar[int] = TASKS_SINCE
    internal: ClassVar[bool] = True

    term: Term
    name: Name
    state: Annotated[State, described("The new state.")]

    validate = _check_name


class Drain(Command, frozen=True, tag="agents.drain", omit_defaults=True):
    """Stop assigning tasks to a node, and to a replacement with its name. Running tasks continue.

    Repeating it changes only the reason and the deadline that are given.
    """

    since: ClassVar[int] = TASKS_SINCE

    name: Name
    reason: Annotated[
        str | None,
        described("Why, for other operators.", maxLength=MAX_TEXT_BYTES),
        since_level(DRAINS_SINCE),
    ] = None
    deadline_ms: Annotated[
        int | None,
        described("Stop the remaining tasks after this time.", minimum=0, maximum=MAX_DEADLINE_MS),
        since_level(DRAINS_SINCE),
    ] = None
    by: Annotated[str, described("The caller's name; the member sets it."), since_level(ACTORS_SINCE)] = ""

    def validate(self) -> None:
        _check_name(self)
        check_text("reason", self.reason or "", MAX_TEXT_BYTES)
        check_number("deadline_ms", self.deadline_ms or 0, 0, MAX_DEADLINE_MS)


class Undrain(Command, frozen=True, tag="agents.undrain"):
    """Resume assigning tasks to a node. For a removed node, the next one with its name starts undrained."""

    since: ClassVar[int] = TASKS_SINCE

    name: Name

    validate = _check_name


class Forget(Command, frozen=True, tag="agents.forget"):
    """Remove a node and its token permanently. Rejected with `conflict` while it is alive or has volumes."""

    since: ClassVar[int] = TASKS_SINCE

    name: Name
    force: Annotated[
        bool | msgspec.UnsetType, described("Abandon its volumes."), features.since(REFUSALS_SINCE)
    ] = msgspec.UNSET

    validate = _check_name


class Expire(Command, frozen=True, tag="agents.expire"):
    """Delete agents that have been down for 90 days, and let credentials without an agent expire."""

    since: ClassVar[int] = AGENT_EXPIRY_SINCE
    internal: ClassVar[bool] = True


# Read-only queries of the agent registry


class List(Query, frozen=True, tag="agents.list"):
    """The nodes that run tasks, by name, except agents that have left."""

    after: Annotated[str, described("Only names after this one: the last of the previous page.")] = ""
    limit: Annotated[int, described("The maximum number of results.", minimum=1, maximum=MAX_ROWS)] = MAX_ROWS

    def validate(self) -> None:
        check_number("limit", self.limit, 1, MAX_ROWS)


class Get(Query, frozen=True, tag="agents.get"):
    """Get one node by name. `not_found` if there is none."""

    point: ClassVar[bool] = True

    name: Name

    validate = _check_name


# Responses to requests about agents, and events that report changes to the agent registry


class Leading(msgspec.Struct, frozen=True):
    term: int


class DrainStatus(msgspec.Struct, frozen=True):
    """Who began a drain, when and why. From `deadline_ms` on, the node's tasks are stopped."""

    by: str = ""
    since_ms: int | None = None
    reason: str = ""
    deadline_ms: int | None = None


class Agent(msgspec.Struct, frozen=True):
    """A node that runs tasks. `since_ms` is when it entered its state."""

    name: str
    id: str
    endpoint: str
    version: str
    state: State
    draining: bool
    since_ms: int
    capacity: dict[str, int]
    labels: dict[str, str]
    level: Level = msgspec.UNSET
    address: Address = msgspec.UNSET
    holder: Holder = msgspec.UNSET
    drain: DrainStatus | msgspec.UnsetType = msgspec.UNSET

    @property
    def supported_level(self) -> int:
        return TASKS_SINCE if self.level is msgspec.UNSET else self.level


class Agents(msgspec.Struct, frozen=True):
    items: list[Agent]


async def list_all(query: Callable[[List], Awaitable[Agents]]) -> list[Agent]:
    """Read every page of the nodes."""
    items = page = (await query(List())).items
    while len(page) == MAX_ROWS:
        page = (await query(List(page[-1].name))).items
        items = items + page
    return items


class AgentName(msgspec.Struct, frozen=True):
    name: str


class AgentRegistered(Event, frozen=True, tag="agents.registered"):
    """An agent registered its name and capacity."""

    name: Annotated[str, described("The agent's name.")]


class AgentMarked(Event, frozen=True, tag="agents.marked"):
    """An agent went down or came back."""

    name: Annotated[str, described("The agent's name.")]
    state: Annotated[State, described("Its new state.")]


class AgentDrained(Event, frozen=True, tag="agents.drained"):
    """An agent was drained or undrained."""

    name: Annotated[str, described("The agent's name.")]
    draining: Annotated[bool, described("Whether it is now drained.")]
    by: Annotated[str | msgspec.UnsetType, described("Who drained it.")] = msgspec.UNSET
    reason: Annotated[str | msgspec.UnsetType, described("The reason that was given.")] = msgspec.UNSET


class AgentForgotten(Event, frozen=True, tag="agents.forgotten"):
    """An agent was removed."""

    name: Annotated[str, described("The agent's name.")]


ANSWERS: Answers = {
    Lead: Leading,
    Register: Agent,
    Mark: Agent,
    Drain: Agent,
    Undrain: Agent,
    Forget: AgentName,
    Expire: Expired,
    List: Agents,
    Get: Agent,
}
"""Maps each command and query of the agent registry to its response type."""
