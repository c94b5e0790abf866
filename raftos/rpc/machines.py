"""Task output, process lists and remote commands on nodes.

Any member accepts these requests, and forwards them to the target node, marked as `relayed`.

Output is read in pages, each starting where the previous one ended. A page can therefore be requested again,
at any member, without gaps or duplicates. A request with no new output waits for up to `wait_ms`.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from raftos.errors import LimitReached, NotFound, Unavailable
from raftos.rpc.base import Verb
from raftos.state.command import described

MAX_WAIT_MS = 1_000
PAGE_BYTES = 1024 * 1024
ATTEMPT_TIMEOUT_S = 3.0
"""Client timeout for log, exec and process RPCs, which a member may forward to an unresponsive node."""

Machine = Annotated[str, described("The name of the node.", minLength=1)]
After = Annotated[int, described("The position after which to read: `next` of the previous page.", minimum=0)]
Wait = Annotated[int, described("How long to wait for new output.", minimum=0, maximum=MAX_WAIT_MS)]


class Relayable(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    """A request that a member may forward to another node, at most once."""

    relayed: Annotated[bool, described("Set by the forwarding member.")] = False
    by_admin: Annotated[bool, described("Set by the forwarding member if the caller is an admin.")] = False


class Piece(msgspec.Struct, frozen=True, omit_defaults=True):
    """A piece of output. `gap` marks discarded output."""

    time_ms: Annotated[int, described("When it was written, by the node's clock.")]
    stream: Literal["stdout", "stderr", "gap"]
    data: bytes = b""
    missing_bytes: Annotated[int, described("The length of a gap; 0 if it is unknown.")] = 0
    is_locked: Annotated[bool, described("The gap is stored, but the cluster secret does not open it.")] = (
        False
    )


class Output(msgspec.Struct, frozen=True, kw_only=True):
    """A page of output."""

    pieces: list[Piece]
    next: Annotated[int, described("The position to resume from.")]
    ended: Annotated[bool, described("The command has ended, and this was the last of its output.")]


# Task output


class ReadLogs(Relayable, frozen=True, kw_only=True):
    """Read the output of a task's latest attempt, or of the given attempt.

    Output is stored on the node that ran the attempt; without `keep_logs`, the error is `unavailable` while
    that node is unreachable. The first MiB and the last 15 MiB are retained, unless the spec sets another
    limit; a `gap` marks discarded output.
    """

    id: Annotated[str, described("The task: `812`, or `812.17` of an array.", minLength=1)]
    attempt: Annotated[int | None, described("From 1; the latest one by default.", minimum=1)] = None
    after: After = 0
    tail: Annotated[int | None, described("Start with the last N lines, instead of `after`.", minimum=0)] = (
        None
    )
    wait_ms: Wait = 0
    node: Annotated[str | None, described("The node that has it, if that is known.")] = None


class Logs(Output, frozen=True, kw_only=True):
    """A page of the output of one attempt. `node` is None while it is not known where the task will run."""

    id: str
    attempt: int
    node: str | None


LOGS = Verb(
    name="tasks.logs",
    request=ReadLogs,
    answer=Logs,
    raises=(NotFound, Unavailable),
    attempt_timeout_s=ATTEMPT_TIMEOUT_S,
    is_read=True,
)


class StoreOutput(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Append to the copy of an attempt's output in the file store. Only its node may send this."""

    id: Annotated[str, described("The task.", minLength=1)]
    attempt: Annotated[int, msgspec.Meta(ge=1)]
    start: Annotated[int, msgspec.Meta(ge=0, lt=10**15, description="The position of the first piece.")]
    pieces: list[Piece]
    is_last: bool = False


class StoredOutput(msgspec.Struct, frozen=True):
    """The position up to which the output is stored."""

    next: int


STORE_OUTPUT = Verb(
    name="tasks.store_output", request=StoreOutput, answer=StoredOutput, raises=(NotFound, LimitReached)
)

# Remote commands


class Execute(Relayable, frozen=True, kw_only=True):
    """Start a command on one node, with access to its input and output.

    It is stopped if its output is not read for 30 s. Unlike a task, it is not scheduled, retried or recorded.
    """

    node: Machine
    argv: Annotated[tuple[str, ...], described("The command and its arguments.", minItems=1)]
    env: Annotated[dict[str, str], described("Added to its environment.")] = {}
    cwd: Annotated[str | None, described("The working directory; `/` by default.")] = None
    session: Annotated[
        str | None, described("A random session name that makes retries idempotent.", maxLength=64)
    ] = None


class Session(msgspec.Struct, frozen=True):
    """The session name of a started command, for reads and writes."""

    node: str
    session: str


class Write(Relayable, frozen=True, kw_only=True):
    """Write to the input of a command."""

    node: Machine
    session: str
    at: Annotated[int, described("The offset of `data` in the input stream.", minimum=0)]
    data: bytes = b""
    end: Annotated[bool, described("Close the input after this.")] = False


class Written(msgspec.Struct, frozen=True):
    """How much input the command has accepted; resend the rest."""

    next: int


class Read(Relayable, frozen=True, kw_only=True):
    """Read a command's output, and discard the output before `after`."""

    node: Machine
    session: str
    after: After = 0
    wait_ms: Wait = 0


class Execution(Output, frozen=True, kw_only=True):
    """A page of output and, once `ended`, the exit code: 128 + N after signal N."""

    exit_code: int | None = None
    reason: Annotated[str, described("An error message, if it could not be run.")] = ""


class Stop(Relayable, frozen=True, kw_only=True):
    """Stop a command and close its input and output."""

    node: Machine
    session: str


EXECUTE = Verb(
    name="exec",
    request=Execute,
    answer=Session,
    raises=(NotFound, LimitReached, Unavailable),
    attempt_timeout_s=ATTEMPT_TIMEOUT_S,
)
WRITE = Verb(
    name="exec.write",
    request=Write,
    answer=Written,
    raises=(NotFound, Unavailable),
    attempt_timeout_s=ATTEMPT_TIMEOUT_S,
)
READ = Verb(
    name="exec.read",
    request=Read,
    answer=Execution,
    raises=(NotFound, Unavailable),
    attempt_timeout_s=ATTEMPT_TIMEOUT_S,
)
STOP = Verb(
    name="exec.stop",
    request=Stop,
    answer=Session,
    raises=(NotFound, Unavailable),
    attempt_timeout_s=ATTEMPT_TIMEOUT_S,
)

# Processes


class ListProcesses(Relayable, frozen=True, kw_only=True):
    """List the processes of one node, or of all of them."""

    node: Annotated[str | None, described("Only those of this node.")] = None
    sort: Annotated[
        Literal["cpu", "memory", "pid"], described("The sort key; descending, except for `pid`.")
    ] = "cpu"
    limit: Annotated[int, described("The maximum number per node.", minimum=1, maximum=10_000)] = 1_000


class Process(msgspec.Struct, frozen=True):
    """One process. `cpu_percent` is the share of one core since about a second ago."""

    node: str
    pid: int
    name: str
    user: str
    cpu_percent: float
    memory_bytes: int
    task: Annotated[str | None, described("The task it belongs to.")] = None


class Processes(msgspec.Struct, frozen=True, kw_only=True):
    """Processes, and the nodes that did not respond."""

    items: list[Process]
    silent: list[str] = []


PROCESSES = Verb(
    name="processes", request=ListProcesses, answer=Processes, method="GET", raises=(NotFound, Unavailable),
    attempt_timeout_s=ATTEMPT_TIMEOUT_S,
)  # fmt: skip


class GetStats(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Measure the CPU and memory use of a service's instances."""

    name: Annotated[str, described("The service's name.", examples=["web"])]


class InstanceStats(msgspec.Struct, frozen=True):
    """The sums over an instance's processes: percent of one core, and resident memory."""

    id: str
    cpu_percent: float
    memory_bytes: int


class ServiceStats(msgspec.Struct, frozen=True):
    """The running instances whose nodes responded."""

    items: list[InstanceStats]


STATS = Verb(
    name="services.stats",
    request=GetStats,
    answer=ServiceStats,
    method="GET",
    raises=(NotFound, Unavailable),
    attempt_timeout_s=ATTEMPT_TIMEOUT_S,
)

VERBS = (LOGS, STORE_OUTPUT, EXECUTE, WRITE, READ, STOP, PROCESSES, STATS)
