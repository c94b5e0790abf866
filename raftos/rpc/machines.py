"""Task output, process lists and remote commands on nodes.

Any member can be asked; it passes a request on to the machine that has the answer, marked as `relayed`.

Output is read in pages, each from the position that the one before ended at. So a page may be asked for
again, at another member too, and nothing is lost or doubled. A page that would be empty waits up to `wait_ms`
for something to come.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from raftos.errors import LimitReached, NotFound, Unavailable
from raftos.rpc.base import Verb
from raftos.state.command import described

MAX_WAIT_MS = 1_000
PAGE_BYTES = 1024 * 1024
PATIENCE_S = 3.0
"""The asked member may first have to wait for another one that does not answer."""

Machine = Annotated[str, described("The name of the machine.", minLength=1)]
After = Annotated[int, described("The position after which to read: `next` of the page before.", minimum=0)]
Wait = Annotated[
    int, described("How long an empty page may wait for something to come.", minimum=0, maximum=MAX_WAIT_MS)
]


class Relayable(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    """A request that may be passed on, once."""

    relayed: Annotated[bool, described("Set by the member that passes it on.")] = False
    by_admin: Annotated[bool, described("Set by that member as well: an admin asks.")] = False


class Piece(msgspec.Struct, frozen=True, omit_defaults=True):
    """Some output, as it came. `gap` stands for output that was not kept."""

    time_ms: Annotated[int, described("When it came, by the machine's own clock.")]
    stream: Literal["stdout", "stderr", "gap"]
    data: bytes = b""
    missing_bytes: Annotated[int, described("The length of a gap.")] = 0


class Output(msgspec.Struct, frozen=True, kw_only=True):
    """A page of output."""

    pieces: list[Piece]
    next: Annotated[int, described("The position to go on from.")]
    ended: Annotated[bool, described("The command has ended, and this was the last of its output.")]


# Output of tasks


class ReadLogs(Relayable, frozen=True, kw_only=True):
    """Read the output of a task: of its latest attempt, or of the one named.

    It is kept on the machine where that ran: `unavailable` while that cannot be reached. The first MiB and
    the last 15 stay, or as much as the spec asks for; a `gap` stands for output that was not kept.
    """

    id: Annotated[str, described("The task: `812`, or `812.17` of an array.", minLength=1)]
    attempt: Annotated[int | None, described("From 1; the latest one without it.", minimum=1)] = None
    after: After = 0
    tail: Annotated[
        int | None, described("Begin with the last so many lines, instead of `after`.", minimum=0)
    ] = None
    wait_ms: Wait = 0
    node: Annotated[str | None, described("The machine that has it, if that is known.")] = None


class Logs(Output, frozen=True, kw_only=True):
    """A page of the output of one attempt. `node` is None while it is not known where the task will run."""

    id: str
    attempt: int
    node: str | None


LOGS = Verb(
    name="tasks.logs", request=ReadLogs, answer=Logs, raises=(NotFound, Unavailable), patience_s=PATIENCE_S
)

# Commands for one machine


class Execute(Relayable, frozen=True, kw_only=True):
    """Start a command on one machine, with its input and output at hand.

    It belongs to nobody but who reads it: unread for 30 s it is ended. It is no task, so it is not placed,
    not run again, and not kept.
    """

    node: Machine
    argv: Annotated[tuple[str, ...], described("The command and its arguments.", minItems=1)]
    env: Annotated[dict[str, str], described("Added to its environment.")] = {}
    cwd: Annotated[str | None, described("The folder it runs in; by default `/`.")] = None
    session: Annotated[
        str | None, described("A random name for it, so that the request may be sent again.", maxLength=64)
    ] = None


class Session(msgspec.Struct, frozen=True):
    """A command that was started, by the name to read and write it by."""

    node: str
    session: str


class Write(Relayable, frozen=True, kw_only=True):
    """Write to the input of a command."""

    node: Machine
    session: str
    at: Annotated[int, described("The position of `data` in all that is written.", minimum=0)]
    data: bytes = b""
    end: Annotated[bool, described("Close the input after this.")] = False


class Written(msgspec.Struct, frozen=True):
    """How much of its input a command has been given; the rest has to be written again."""

    next: int


class Read(Relayable, frozen=True, kw_only=True):
    """Read the output of a command; what comes before `after` is forgotten."""

    node: Machine
    session: str
    after: After = 0
    wait_ms: Wait = 0


class Execution(Output, frozen=True, kw_only=True):
    """A page of output, and once it has `ended` how: as a shell says it, 128 + N after signal N."""

    exit_code: int | None = None
    reason: Annotated[str, described("A sentence, if it could not be run.")] = ""


class Stop(Relayable, frozen=True, kw_only=True):
    """End a command, whose input and output are closed."""

    node: Machine
    session: str


EXECUTE = Verb(
    name="exec",
    request=Execute,
    answer=Session,
    raises=(NotFound, LimitReached, Unavailable),
    patience_s=PATIENCE_S,
)
WRITE = Verb(
    name="exec.write", request=Write, answer=Written, raises=(NotFound, Unavailable), patience_s=PATIENCE_S
)
READ = Verb(
    name="exec.read", request=Read, answer=Execution, raises=(NotFound, Unavailable), patience_s=PATIENCE_S
)
STOP = Verb(
    name="exec.stop", request=Stop, answer=Session, raises=(NotFound, Unavailable), patience_s=PATIENCE_S
)

# Processes


class ListProcesses(Relayable, frozen=True, kw_only=True):
    """List the processes of one machine, or of all of them."""

    node: Annotated[str | None, described("Only those of this machine.")] = None
    sort: Annotated[Literal["cpu", "memory", "pid"], described("The largest first, but for `pid`.")] = "cpu"
    limit: Annotated[int, described("The most of each machine.", minimum=1, maximum=10_000)] = 1_000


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
    """Processes, and the machines that did not answer."""

    items: list[Process]
    silent: list[str] = []


PROCESSES = Verb(
    name="processes", request=ListProcesses, answer=Processes, method="GET", raises=(NotFound, Unavailable),
    patience_s=PATIENCE_S,
)  # fmt: skip

VERBS = (LOGS, EXECUTE, WRITE, READ, STOP, PROCESSES)
