"""The heartbeat protocol between agents and the cluster.

An agent runs tasks on its host. At short intervals it sends a heartbeat (`Sync`) with its attempts and their
changes, and the response (`Told`) carries its new work. Both sides compare full lists rather than deltas, so
a lost, late or reordered response is harmless: the next one repeats it.

**Attempts.** A task is assigned as an attempt. An attempt that was taken from an agent is never reassigned.

| the agent                          | sends                     | until the response has             |
|------------------------------------|---------------------------|------------------------------------|
| was assigned an attempt            | `held`                    | `stop`                             |
| has capacity for it                | `starts` and `held`       | `granted` (it may run) or `stop`   |
| runs it                            | `held`                    | `stop`                             |
| saw it exit, or will not run it    | `ends`, no longer `held`  | `noted`: the agent can delete it   |

An assignment with `granted` set may run immediately. The agent may get more of these than it has capacity
for. It queues them, and returns any that wait over a second, as `ends` with `started` false and no `reason`.
The agent records an attempt on disk before starting its command, so that after a crash it reports the attempt
as ended (`exit_code` None) and never starts it twice.

**Leases.** An attempt may run only under a lease. A response covers the attempts that its heartbeat held or
asked to start, and those that it assigns, unless it takes them from the node. The lease lasts `lease_ms`
**from when that heartbeat was sent**, by a clock that runs during suspend (CLOCK_BOOTTIME). For a task with
`lost_after_ms` in its spec, it lasts the longer of `lease_ms` and 0.8 x that value. The agent kills an
attempt before its lease expires, and reports it with `exit_code` None. With `on_disconnect` set to `pause`,
it freezes the attempt instead and keeps it in `held`, until a response grants a new lease or says `stop`.

**Long polling.** With `wait_ms`, the response is held for up to that long, until there is an update. An agent
with a change to report sends another heartbeat, which releases the pending response. An agent without
attempts has no lease to lose, so it sends heartbeats less often. A heartbeat that gets no response within its
RPC's `attempt_timeout_s` is sent to another member.

**Levels.** Each response states the cluster's enabled feature level. The agent reports its own level in
`about`, and is sent no spec above that. An agent below the floor keeps its attempts, and gets no new ones.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated

import msgspec

from raftos.common.redaction import Confidential
from raftos.errors import Conflict, Denied, ErrorBody, InvalidInput, NoQuorum, NotFound, OutcomeUnknown
from raftos.rpc.base import Verb
from raftos.state.command import described
from raftos.state.domains.access import Origin
from raftos.state.domains.agents import Address, Level
from raftos.state.domains.tasks import Spec, Usage
from raftos.state.domains.tasks.instance import ImageDigests, InstanceOptions, SessionOptions

MAX_GPUS = 64
MAX_WAIT_MS = 1_500
MAX_HELD = 4_096
"""Maximum task attempts (single runs of a task) that can be assigned to one agent at a time."""


class About(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The name and capacity of an agent's node, stored in the replicated state."""

    name: Annotated[str, described("The display name; unique among the agents.")]
    endpoint: Annotated[str, described("The URL of its API; empty if it does not listen.")] = ""
    version: str = ""
    capacity: Annotated[
        dict[str, int],
        described("By name: `cpu` in thousandths of a core, `memory` in bytes, others as counts."),
    ] = {}
    labels: Annotated[dict[str, str], described("Labels, matched against a task's `where`.")] = {}
    level: Level = msgspec.UNSET
    address: Address = msgspec.UNSET


class GpuLoad(msgspec.Struct, frozen=True, omit_defaults=True):
    """One GPU. A value is null if the driver does not report it."""

    uuid: Annotated[str, msgspec.Meta(max_length=64)]
    utilization_ratio: float | None = None
    memory_used_bytes: float | None = None
    memory_total_bytes: float | None = None
    temperature_celsius: float | None = None
    power_watts: float | None = None


JobName = Annotated[str, msgspec.Meta(max_length=64)]


class Load(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The total load of the host, including other programs."""

    cpu: Annotated[float, described("The share of all cores in use, 0 to 1.")] = 0.0
    memory: Annotated[float, described("The share of the memory in use, 0 to 1.")] = 0.0
    gpus: Annotated[tuple[GpuLoad, ...], msgspec.Meta(max_length=MAX_GPUS)] = ()
    failing_jobs: Annotated[tuple[JobName, ...], msgspec.Meta(max_length=64)] = ()


class Attempt(msgspec.Struct, frozen=True, forbid_unknown_fields=True, order=True):
    """One attempt of a task."""

    task: Annotated[str, described("The task's id, such as `812` or `812.17`.")]
    attempt: Annotated[int, described("The attempt's number, from 1.")]


class Wanted(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A request to start a task attempt, with the port numbers that the agent picked, by port name."""

    task: str
    attempt: int
    ports: dict[str, int] = {}


class Ended(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """An attempt whose processes have all exited."""

    task: str
    attempt: int
    exit_code: Annotated[
        int | None,
        described(
            "The command's exit code; 128 + N after signal N, 124 after the time limit, 126 or 127 if it "
            "could not be run. None: the exit was not observed, or the lease expired."
        ),
    ] = None
    reason: Annotated[str, described("A message, or the last line of stderr if it failed.")] = ""
    started: Annotated[
        bool,
        described(
            "False: it did not start and is rescheduled on another node. `reason` gives the cause, and is "
            "empty if the node only lacked capacity."
        ),
    ] = True
    result: Annotated[str, described("The JSON that the task wrote to `$RAFTOS_RESULT`, up to 64 KiB.")] = ""
    usage: Usage = Usage()


class InstanceReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """The health and load of a service instance."""

    task: str
    healthy: bool
    detail: Annotated[str, msgspec.Meta(max_length=256)] = ""
    cpu: Annotated[int, msgspec.Meta(ge=0, le=10**9, description="In thousandths of a core.")] | None = None
    is_preparing: Annotated[bool, described("Its image, inputs or libraries are still being fetched.")] = (
        False
    )
    running_ms: (
        Annotated[int, msgspec.Meta(ge=0, le=2**53, description="Since its program started.")] | None
    ) = None
    image: ImageDigests | None = None


class Sync(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    """An agent's heartbeat, about once a second: its current, startable and finished attempts."""

    agent: Annotated[str, described("Its generated id; a member's agent has the id of the member.")]
    about: Annotated[
        About | None,
        described("Sent with the first heartbeat, after a change, and after an `introduce` response."),
    ] = None
    load: Load = Load()
    held: Annotated[
        tuple[Attempt, ...], described("All attempts assigned to the agent and not yet reported as ended.")
    ] = ()
    starts: tuple[Wanted, ...] = ()
    ends: tuple[Ended, ...] = ()
    wait_ms: Annotated[
        int, described("How long to long-poll for updates.", minimum=0, maximum=MAX_WAIT_MS)
    ] = 0
    instances: Annotated[tuple[InstanceReport, ...], msgspec.Meta(max_length=MAX_HELD)] = ()
    deleted_volumes: Annotated[
        tuple[str, ...],
        described("The directories of `delete_volumes` that no longer exist.", maxItems=MAX_HELD),
    ] = ()
    holder: Annotated[
        str,
        msgspec.Meta(max_length=64, description="Differs between copies of an agent; only one is served."),
    ] = ""
    is_copy: Annotated[bool, described("As in the last response.")] = False


class Assigned(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """An attempt assigned to this agent, with everything needed to run it."""

    task: str
    attempt: int
    token: Annotated[
        int,
        described(
            "A fencing token (`RAFTOS_TASK_TOKEN`) that increases with every assignment in the cluster."
        ),
    ]
    granted: Annotated[bool, described("It may run immediately, without `starts`.")] = False
    spec: Spec
    item: Annotated[str | None, described("The value that replaces `{}` in the command.")] = None
    count: Annotated[int, described("How many tasks the submission has.")] = 1
    head: Annotated[str | None, described("For tasks placed as a group: the node of the first task.")] = None
    owner: str = ""
    origin: Origin | None = None
    service: InstanceOptions | None = None
    session: SessionOptions | None = None
    rank: Annotated[int | None, described("Its position in its group, from 0.")] = None
    environment: Annotated[
        dict[str, str],
        described("Variables from the leader, such as credentials. The agent never stores them."),
    ] = {}
    files: Annotated[dict[str, bytes], described("The contents of the spec's `secret_files`.")] = {}
    keeps_logs: Annotated[bool, described("Send its output to `tasks.store_output`.")] = False


class Stop(msgspec.Struct, frozen=True, omit_defaults=True):
    """An attempt that must stop.

    If `cancelled`, the agent stops it as its spec says, and reports the exit, even for an unknown attempt.
    Otherwise the node no longer owns it: the agent sends no report, and kills it unless it has a volume.
    A `reason` says what has preempted it. The agent then reports no exit code, unless it had already exited.
    With `force`, the agent kills it immediately.
    """

    task: str
    attempt: int
    cancelled: bool = False
    reason: str = ""
    force: bool = False


class Errand(msgspec.Struct, frozen=True, omit_defaults=True):
    """An RPC to an agent that has no listening port, delivered in a heartbeat response.

    The agent runs the RPC and sends the result to the calling member (`RETURN`). A call may be delivered more
    than once, but runs once.
    """

    id: str
    verb: Annotated[str, described("The name of a node RPC, such as `processes`.")]
    body: Annotated[bytes, described("Its request, as msgpack.")]
    reply_to: Annotated[str, described("The URL of the member that waits for the outcome.")]


class Return(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Return the result of an agent call: a msgpack response or an error."""

    id: str
    body: bytes = b""
    error: ErrorBody | None = None


class Returned(msgspec.Struct, frozen=True):
    """Whether the caller was still waiting for the result of the agent call."""

    awaited: bool


class Told(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The response to an agent's heartbeat: a lease, and the task attempts to start and to stop."""

    lease_ms: Annotated[int, described("Counted from when this sync was sent; 0 if no lease is granted.")] = 0
    refused: Annotated[
        str, described("Why the agent was rejected, such as a duplicate name; it retries later.")
    ] = ""
    introduce: Annotated[bool, described("The next sync must include `about`.")] = False
    assigned: tuple[Assigned, ...] = ()
    granted: tuple[Attempt, ...] = ()
    stop: tuple[Stop, ...] = ()
    noted: Annotated[tuple[Attempt, ...], described("Finished attempts that have been recorded.")] = ()
    errands: tuple[Errand, ...] = ()
    next_ms: Annotated[int, described("When to sync again at the latest, counted from this response.")] = 0
    level: Annotated[int, described("The feature level that the cluster has enabled.")] = 0
    cluster_id: Annotated[str, described("The cluster's id.")] = ""
    delete_volumes: Annotated[tuple[str, ...], described("The directories of removed volumes.")] = ()
    is_copy: Annotated[bool, described("It is rejected, and has run beside the holder of its id.")] = False
    secret_ids: Annotated[tuple[str, ...], described("Names the member's cluster secrets, in order.")] = ()
    extension_ms: Annotated[
        int, described("Like `lease_ms`, but only for running attempts whose lease has not begun to expire.")
    ] = 0

    def brings_news(self) -> bool:
        """Whether this response contains an update, and so must be sent without long polling."""
        return bool(
            self.introduce
            or self.refused
            or self.assigned
            or self.granted
            or self.stop
            or self.noted
            or self.errands
            or self.extension_ms
        )


# Use these names in code. The classes keep theirs, which are the names of released OpenAPI schemas.
Heartbeat = Sync
HeartbeatResponse = Told
AgentCall = Errand

SYNC = Verb(
    name="agents.sync",
    request=Sync,
    answer=Told,
    raises=(InvalidInput, Denied, NoQuorum),
    attempt_timeout_s=1.5,
)
"""The heartbeat RPC: an agent reports its attempts, and receives new assignments."""

IDLE_SYNC = replace(SYNC, attempt_timeout_s=3.0)
"""The heartbeat RPC with a longer timeout, for an agent that has no attempts and polls for longer."""

URGENT_SYNC = replace(IDLE_SYNC, slow_after_s=0.4)
"""The heartbeat RPC for an overdue lease renewal. It does not long-poll, and several may be in flight."""

RETURN = Verb(name="agents.return", request=Return, answer=Returned)


class Enroll(Confidential, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Get a credential for one agent, valid until it is revoked.

    `conflict` while an agent with this id is alive, unless it presents its current token.
    """

    id: Annotated[
        str,
        described(
            "The agent's generated id; the token is valid only for this id.", minLength=1, maxLength=64
        ),
    ]
    token: Annotated[str, described("The agent's current token, if any.")] = ""


class Enrolled(Confidential, frozen=True):
    """The agent's own token, shown only once, and the name of its cluster."""

    token: str
    cluster: str


ENROLL = Verb(
    name="agents.enroll", request=Enroll, answer=Enrolled, raises=(Denied, Conflict, NoQuorum, OutcomeUnknown)
)


class HeldTokens(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The tokens with which an attempt started."""

    attempt: Attempt
    digest: Annotated[str, described("Their hash; empty if there are none, or it is unknown.")]


class RenewTokens(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Get the tokens of an agent's running attempts under the current cluster secret."""

    agent: Annotated[str, described("The agent's id.")]
    held: Annotated[tuple[HeldTokens, ...], described("Its running attempts.")] = ()
    finished: Annotated[tuple[str, ...], described("The `secret_ids` of its last complete renewal.")] = ()


class RenewedAttempt(msgspec.Struct, frozen=True):
    """An attempt's tokens, by the name of their variable."""

    attempt: Attempt
    tokens: dict[str, str]

    def __repr__(self) -> str:
        return f"RenewedAttempt({self.attempt})"


class RenewedTokens(msgspec.Struct, frozen=True):
    """The names of the member's cluster secrets, and the tokens under the first."""

    secret_ids: tuple[str, ...]
    attempts: tuple[RenewedAttempt, ...]


RENEW_TOKENS = Verb(
    name="agents.renew_tokens", request=RenewTokens, answer=RenewedTokens, raises=(Denied, NotFound, NoQuorum)
)

VERBS = (SYNC, RETURN, ENROLL, RENEW_TOKENS)
