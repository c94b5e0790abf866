"""Sessions: tasks with a terminal and a deadline. `tasks.cancel` closes one."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import SESSION_OPTIONS_SINCE, SESSIONS_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Event, Query, described
from raftos.state.domains.access import OriginField
from raftos.state.domains.tasks.instance import APP_PORT, App
from raftos.state.domains.tasks.spec import (
    CORE,
    MAX_TIME_MS,
    Access,
    Needs,
    Spec,
    Where,
    check_id,
    check_no_notify,
    check_spec,
)
from raftos.state.features import since as since_level
from raftos.state.limits import check_number

MAX_DURATION_MS = 30 * 86_400_000
MIN_CPU = 10
MIN_MEMORY_BYTES = 16 << 20

SessionId = Annotated[str, described("The id of the session, which is also its task's.", examples=["812"])]
Duration = Annotated[int, described("In milliseconds.", minimum=1_000, maximum=MAX_DURATION_MS)]
SessionState = Literal["pending", "running", "closing", "closed"]


class OpenSession(Command, frozen=True, tag="sessions.open"):
    """Open a session, by default with one core and 1 GiB. `conflict` if no node could ever run it."""

    since: ClassVar[int] = SESSIONS_SINCE

    needs: Needs = msgspec.field(default_factory=dict)
    where: Where = msgspec.field(default_factory=dict)
    env: Annotated[dict[str, str], described("Added to the environment.")] = msgspec.field(
        default_factory=dict
    )
    ports: Annotated[tuple[str, ...], described("The names of ports that can be forwarded.")] = ()
    app: Annotated[App, described("Started beside the shell, on the port `app`.")] = "shell"
    duration_ms: Duration = 4 * 3_600_000
    idle_ms: Annotated[int, described("Close it after this long without activity; 0: never.", minimum=0)] = 0
    unenforced: Annotated[bool, described("Allow nodes without kernel limits or private uids.")] = False
    owner: Annotated[str, described("The member sets it and ignores any given value.")] = ""
    origin: OriginField = msgspec.UNSET
    secrets: Annotated[
        dict[str, str] | msgspec.UnsetType,
        described("Environment variables, each with the name of the secret that gives its value."),
        since_level(SESSION_OPTIONS_SINCE),
    ] = msgspec.UNSET
    access: Annotated[
        Access | msgspec.UnsetType,
        described("Give it a task credential with at most this role, in `RAFTOS_TOKEN`."),
        since_level(SESSION_OPTIONS_SINCE),
    ] = msgspec.UNSET

    @property
    def spec(self) -> Spec:
        """The spec of the session's task.

        Members check the secrets of every command that has a `spec`.
        """
        return self.task_spec()

    def task_spec(self) -> Spec:
        """Return the spec of the session's task.

        The lease never ends, so that a shell survives a loss of quorum.
        """
        return Spec(
            ("raftos-session", self.app),
            self.env,
            needs={"cpu": CORE, "memory": 1 << 30, **self.needs},
            where=self.where,
            ports=self.ports if self.app == "shell" else (APP_PORT, *self.ports),
            losses=0,
            lost_after_ms=MAX_TIME_MS,
            secrets=self.secrets or {},
            access=self.access or None,
        )

    def validate(self) -> None:
        spec = self.task_spec()
        check_spec(spec)
        check_no_notify(spec)
        if spec.needs["cpu"] < MIN_CPU or spec.needs["memory"] < MIN_MEMORY_BYTES:
            raise InvalidInput("a session needs at least 0.01 cores and 16 MiB of memory")
        _check_duration(self.duration_ms)
        check_number("idle_ms", self.idle_ms, 0, MAX_DURATION_MS)


class ExtendSession(Command, frozen=True, tag="sessions.extend"):
    """Add to the duration of your own session. `conflict` if it is closed."""

    since: ClassVar[int] = SESSIONS_SINCE

    id: SessionId
    duration_ms: Duration
    origin: OriginField = msgspec.UNSET

    def validate(self) -> None:
        check_id(self.id, whole=True)
        _check_duration(self.duration_ms)


def _check_duration(duration_ms: int) -> None:
    if not 1_000 <= duration_ms <= MAX_DURATION_MS:
        raise InvalidInput("the duration must be from 1 second to 30 days")


class ExpireSession(Command, frozen=True, tag="sessions.expire"):
    """Close a session if its time or budget is used up, or its node is lost."""

    since: ClassVar[int] = SESSIONS_SINCE
    internal: ClassVar[bool] = True

    id: SessionId

    def validate(self) -> None:
        check_id(self.id, whole=True)


class ShowSession(Query, frozen=True, tag="sessions.show"):
    """One session. `not_found` if there is none."""

    id: SessionId

    def validate(self) -> None:
        check_id(self.id, whole=True)


class ListSessions(Query, frozen=True, tag="sessions.list"):
    """Sessions, the latest first."""

    closed: Annotated[bool, described("Include closed sessions, which are kept as long as tasks.")] = False
    limit: Annotated[int, described("The maximum number of results.", minimum=1, maximum=MAX_ROWS)] = MAX_ROWS
    cursor: Annotated[str | None, described("The `cursor` of the previous page.")] = None

    def validate(self) -> None:
        check_number("limit", self.limit, 1, MAX_ROWS)
        if self.cursor is not None:
            check_id(self.cursor, whole=True)


class SessionDetail(msgspec.Struct, frozen=True, kw_only=True):
    """A session."""

    id: str
    state: SessionState
    owner: str
    principal: Annotated[str | None, described("Null once the owner was removed.")]
    node: str | None
    app: App
    needs: dict[str, int]
    ports: dict[str, int]
    duration_ms: int
    idle_ms: int
    unenforced: bool
    closes_ms: Annotated[int | None, described("When a running session closes, in Unix time.")]
    over_budget: bool
    reason: Annotated[str, described("What it waits for, or why it was closed.")]


class SessionPage(msgspec.Struct, frozen=True):
    """Sessions, and the cursor of the next page, if there is one."""

    items: list[SessionDetail]
    cursor: str | None = None


class SessionExtended(Event, frozen=True, tag="sessions.extended"):
    """A session's duration was extended."""

    id: Annotated[str, described("The session.")]


ANSWERS: Answers = {
    OpenSession: SessionDetail,
    ExtendSession: SessionDetail,
    ExpireSession: SessionDetail,
    ShowSession: SessionDetail,
    ListSessions: SessionPage,
}
