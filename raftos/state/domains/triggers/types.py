"""Triggers: tasks that start on a schedule, an event or an alarm, or keep a folder up to date.

Each occurrence is submitted once, across leader changes. The owner and admins can change or fire a trigger;
operators can also pause and resume it. Times are wall-clock milliseconds since 1970.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import RESULTS_SINCE, TEAMS_SINCE, TRIGGERS_SINCE
from raftos.state.command import Answers, Command, Event, Query, described
from raftos.state.domains.access import OriginField
from raftos.state.domains.access.team_types import TeamField, check_team_field
from raftos.state.domains.services import Owner, check_label
from raftos.state.domains.tasks import MAX_TEXT_BYTES, Spec, Submit, Submitted
from raftos.state.features import since
from raftos.state.limits import check_count, check_number, check_text

TRIGGERS = "triggers.count"
MAX_TRIGGERS = 2_000
MAX_QUEUED = 100
KEPT_RUNS = 20
VARIABLE_PREFIX = "RAFTOS_TRIGGER_"
WATCH_CAUSE = "watch"
ALL_FILES = "{}"
"""The `Changes` of a run that checks every file."""
MAX_WATCHED_INPUTS = 100
"""Each is looked up in the events of every second."""

Overlap = Literal["skip", "queue", "allow"]
CatchUp = Literal["none", "last", "all"]
TriggerName = Annotated[
    str, described("The trigger's name: a DNS label.", minLength=1, maxLength=63, examples=["nightly"])
]


class Changes(msgspec.Struct, frozen=True, omit_defaults=True):
    """The data of a watching trigger's run: the files that it must check, or None for all."""

    paths: list[str] | None = None


class TriggerSource(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """When a trigger fires: exactly one of `cron`, `event`, `alarm` and `watch`."""

    cron: Annotated[str, described("Five cron fields, or six with seconds first.")] = ""
    zone: Annotated[str, described("The IANA time zone of `cron`.")] = "UTC"
    catch_up: Annotated[CatchUp, described("Which occurrences of `cron` run after an outage.")] = "last"
    event: Annotated[str, described("Event topics, separated by commas.")] = ""
    prefix: Annotated[str, described("Only events whose subject starts with this.")] = ""
    alarm: Annotated[str, described("The name of an alarm.")] = ""
    watch: Annotated[
        str, described("The pattern of the files whose results it keeps up to date."), since(RESULTS_SINCE)
    ] = ""
    watch_inputs: Annotated[
        tuple[str, ...],
        described("With `watch`: the stored inputs of all its tasks.", maxItems=MAX_WATCHED_INPUTS),
        since(RESULTS_SINCE),
    ] = ()

    def validate(self) -> None:
        """Check that exactly one source is given, with options that suit it.

        Zones, topics and alarms differ between members, so they are checked before the proposal.
        """
        if self.watch or self.watch_inputs:
            self._check_watch()
        elif sum(map(bool, (self.cron, self.event, self.alarm))) != 1:
            raise InvalidInput("give exactly one of --cron, --event and --alarm")
        for field in ("cron", "zone", "event", "alarm"):
            check_text(field, getattr(self, field), MAX_TEXT_BYTES)
        check_text("prefix", self.prefix, 1_024)
        if not self.cron and (self.zone, self.catch_up) != ("UTC", "last"):
            raise InvalidInput("--zone and --catch-up need --cron")
        if self.prefix and not self.event:
            raise InvalidInput("--prefix needs --event")

    def _check_watch(self) -> None:
        if self.cron or self.event or self.alarm:
            raise InvalidInput("--watch takes the place of --cron, --event and --alarm; omit them")
        check_count("stored inputs of --watch", len(self.watch_inputs), 0, MAX_WATCHED_INPUTS)
        for path in (self.watch, *self.watch_inputs):
            check_text("watched path", path, 4_096)
            if not path.startswith("/"):
                raise InvalidInput("a watched path starts with /")

    @property
    def has_events(self) -> bool:
        return bool(self.event or self.watch)

    def __str__(self) -> str:
        if self.watch:
            return f"watch {self.watch}"
        if self.cron:
            return f"{self.cron} ({self.zone})"
        return f"alarm {self.alarm}" if self.alarm else f"event {self.event} {self.prefix}".rstrip()


class TriggerCommand(Command, frozen=True):
    """The base of the commands of this domain."""

    since: ClassVar[int] = TRIGGERS_SINCE

    name: TriggerName

    def validate(self) -> None:
        check_label("trigger name", self.name)


class PutTrigger(TriggerCommand, frozen=True, tag="triggers.put"):
    """Create a trigger or replace its definition. Rejected with `conflict` if `if_revision` differs."""

    spec: Annotated[Spec, described("What each run executes.")]
    source: Annotated[TriggerSource, described("When it fires.", examples=[{"cron": "30 2 * * *"}])]
    overlap: Annotated[
        Overlap | None, described("While a run is unfinished: by default `skip` for cron, else `queue`.")
    ] = None
    count: Annotated[int | None, described("Run an array of this many tasks.", minimum=1)] = None
    priority: Annotated[int, described("The priority of its tasks.", minimum=0, maximum=100)] = 50
    if_revision: Annotated[int | None, described("The expected revision; 0 for a new trigger.")] = None
    owner: Owner = ""
    origin: OriginField = msgspec.UNSET
    team: TeamField = msgspec.UNSET

    def validate(self) -> None:
        super().validate()
        check_team_field(self.team)
        self.source.validate()
        check_number("if_revision", self.if_revision or 0, 0)
        if self.source.watch and self.overlap not in {None, "queue"}:
            raise InvalidInput("--watch has one run at a time, and misses no change; omit --overlap")
        Submit(self.spec, self.count, priority=self.priority).validate()
        if any(name.startswith(VARIABLE_PREFIX) for name in (*self.spec.env, *self.spec.secrets)):
            raise InvalidInput(f"variables that start with {VARIABLE_PREFIX} are reserved; use another name")


class PauseTrigger(TriggerCommand, frozen=True, tag="triggers.pause"):
    """Stop submitting runs. Those already submitted continue."""

    origin: OriginField = msgspec.UNSET


class ResumeTrigger(TriggerCommand, frozen=True, tag="triggers.resume"):
    """Resume a trigger. Occurrences during the pause do not run."""

    origin: OriginField = msgspec.UNSET


class FireTrigger(TriggerCommand, frozen=True, tag="triggers.fire"):
    """Submit a run now, even if paused. Rejected with `conflict` if it would overlap and may not."""

    origin: OriginField = msgspec.UNSET


class ChownTrigger(TriggerCommand, frozen=True, tag="triggers.chown"):
    """Give a trigger to another principal. Rejected with `not_found`."""

    since: ClassVar[int] = TEAMS_SINCE

    principal: Annotated[str, described("A user or team, `user:NAME`, `token:ID` or `cluster`.", minLength=1)]

    def validate(self) -> None:
        super().validate()
        check_text("principal", self.principal, MAX_TEXT_BYTES)


class RemoveTrigger(TriggerCommand, frozen=True, tag="triggers.remove"):
    """Delete a trigger and its queue. Runs already submitted continue."""

    origin: OriginField = msgspec.UNSET


class ListTriggers(Query, frozen=True, tag="triggers.list"):
    """List triggers by name, with their next and last runs."""

    min_level: ClassVar[int] = TRIGGERS_SINCE


class ShowTrigger(Query, frozen=True, tag="triggers.show"):
    """Show a trigger with its command and recent runs."""

    min_level: ClassVar[int] = TRIGGERS_SINCE

    name: TriggerName

    def validate(self) -> None:
        check_label("trigger name", self.name)


class TriggerRun(msgspec.Struct, frozen=True):
    """One submission. `time_ms` is when it was due; `reason` says why it waits or has failed."""

    task: str
    time_ms: int
    cause: str
    state: str
    reason: str = ""
    blocked: Annotated[bool | msgspec.UnsetType, described("Set if its wait does not end automatically.")] = (
        msgspec.UNSET
    )


class Trigger(msgspec.Struct, frozen=True, kw_only=True):
    """`state` is `active`, `paused` or `suspended`. `warning` explains a suspension, failure, delay or gap.

    `failing` is true while the trigger raises TRIGGER_FAILED. `succeeded_ms` is when a run last succeeded.
    """

    name: str
    state: str
    owner: str
    revision: int
    source: TriggerSource
    overlap: str
    next_ms: int | None
    last: TriggerRun | None
    fired: int
    skipped: int
    queued: int
    warning: str
    failing: bool = False
    succeeded_ms: int | None = None


class TriggerDetail(Trigger, frozen=True, kw_only=True):
    """`env` lists the names of the variables, which `spec` leaves out. `runs` has the newest first."""

    spec: Spec
    env: list[str]
    count: int | None
    priority: int
    runs: list[TriggerRun]
    command: Annotated[
        tuple[str, ...], described("The command as its user has written it, without a job's launcher.")
    ] = ()
    principal: Annotated[
        str, described("Its owner, as `user:NAME`, `team:NAME`, `token:ID` or `cluster`.")
    ] = ""


class Triggers(msgspec.Struct, frozen=True):
    items: list[Trigger]


class TriggerChange(msgspec.Struct, frozen=True):
    name: str
    revision: int


class TriggerChanged(Event, frozen=True, tag="triggers.changed"):
    """A trigger fired, or was changed or removed."""

    name: Annotated[str, described("The trigger.")]


ANSWERS: Answers = {
    PutTrigger: TriggerChange,
    PauseTrigger: TriggerChange,
    ResumeTrigger: TriggerChange,
    FireTrigger: Submitted,
    ChownTrigger: TriggerChange,
    RemoveTrigger: TriggerChange,
    ListTriggers: Triggers,
    ShowTrigger: TriggerDetail,
}
