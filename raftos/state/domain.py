"""What a domain is made of.

A domain is a folder in `domains/`: its vocabulary, which clients load as well, and the rest, down to the
`DOMAIN = Domain(...)` that gathers all of it. Routes, documentation and SDK types are derived from that one
value, so nothing about a domain is written twice.

The rules an apply function lives by:

* It is deterministic and total: no clock, randomness, environment or set order. Time is
  `context.time_ms`, ids come in the command. It returns `Ok` or `Rejected`.
* It checks everything, then writes: a `Rejected` must leave no write and no event behind.
* It touches at most 1 000 rows; larger work is split into several commands, by `due` or by the client.
* Every table has an explicit primary key, so that a restored copy is identical.

Limits are checked by `validate` of each command and query, at the edge before a command is proposed and
once more by the machine before it is applied. They are *described* in the annotations (`described`)
but not enforced by the decoder: a log entry from a member with other limits has to stay readable.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from operator import or_
from typing import Any

import msgspec

from raftos import levels
from raftos.errors import Conflict, Denied, InvalidInput, LimitReached, NotFound
from raftos.state.command import Answers, Command, Event, Ok, Query, Rejected, Result
from raftos.state.compat.messages import reworded
from raftos.state.migrations import migrate
from raftos.state.row_buffer import RowBuffer
from raftos.state.storage import CannotApply
from raftos.state.tally import CLOCK_AHEAD, CLUSTER_LEVEL, LEADING_TERM, Tallies, Tally


class Context:
    """What an apply function may know and use besides its command and the tables."""

    __slots__ = ("_db", "contents", "counts", "events", "most", "noted", "revision", "run", "time_ms")

    def __init__(
        self,
        db: sqlite3.Connection,
        noted: list[int],
        tallies: Tallies,
        time_ms: int,
        revision: int,
        contents: list[bytes | None] | None = None,
    ) -> None:
        self._db = db
        self.time_ms = time_ms
        """Cluster time of the entry, in milliseconds."""
        self.revision = revision
        """The revision this command gets if it ends `Ok`."""
        self.run = db.cursor().execute
        """`db.execute` for a statement without rows, on one cursor: a twentieth of a small write less."""
        self.noted = noted
        """What the SQL function `noted(value)` was called with since it was emptied. It hands a value that
        a statement computed over to Python, and is NULL itself; whoever uses it takes the values out."""
        self.counts = tallies.values
        """The machine's tallies, to read and to add to: `context.counts["kv.keys"] += 1`."""
        self.most = tallies.most
        """How high each tally may be; only the quota domain changes it."""
        self.events: list[tuple[int, Event]] = []
        self.contents = contents
        """Beside each event what it is about, while a watcher wants that; never kept."""

    @property
    def level(self) -> int:
        """The enabled feature level."""
        return self.counts[CLUSTER_LEVEL]

    def enable(self, level: int) -> None:
        """Raise the feature level and run its migrations. Raises CannotApply for an unknown level."""
        if why := levels.unknown(level):
            raise CannotApply(why)  # Not a refusal: the others enable it here and now.
        migrate(self._db, level)
        self.counts[CLUSTER_LEVEL] = level

    def wall_of(self, time_ms: int) -> int:
        """The wall clock at a present or coming moment of cluster time, for people (`state/clock.py`)."""
        return time_ms + self.counts[CLOCK_AHEAD]

    def emit(self, event: Event, content: bytes | None = None) -> None:
        """Tell the watchers; the event carries the command's revision, and `content` goes along in memory."""
        self.events.append((self.revision, event))
        if self.contents is not None:
            self.contents.append(content)


def deposed(term: int, context: Context) -> Rejected | None:
    """The refusal of what a leader of `term` planned, once a later one has claimed to plan; else None."""
    latest = context.counts[LEADING_TERM]
    if term >= latest:
        return None
    return Rejected(
        "conflict",
        reworded(
            "deposed",
            "the leader of term {latest} has replaced the leader of term {term}",
            latest=latest,
            term=term,
        ),
    )


Apply = Callable[[sqlite3.Connection, Any, Context], Result]
BufferedApply = Callable[[RowBuffer, Any, Context], Ok | None]
Ask = Callable[[sqlite3.Connection, Any], msgspec.Struct]
Due = Callable[[sqlite3.Connection, int], Iterable[Command]]
ContentOf = Callable[[sqlite3.Connection, Mapping[str, Any], int], bytes | None]


def rejecting(apply: Apply) -> Apply:
    """For an apply function whose nested checks raise: the error becomes its `Rejected` result."""

    def run(db: sqlite3.Connection, command: Command, context: Context) -> Result:
        try:
            return apply(db, command, context)
        except (Conflict, Denied, InvalidInput, LimitReached, NotFound) as error:
            return Rejected(error.code, error.args[0])

    return run


@dataclass(frozen=True, kw_only=True)
class Domain:
    """Everything the rest of raftos knows about a domain."""

    name: str
    """Its tags begin with it, and its folder has it too."""
    schema: str
    """SQL statements that create what is missing (`IF NOT EXISTS`). Frozen: changes are migrations."""
    since: int = levels.FIRST_LEVEL
    """The level whose migration creates its tables; below it `due`, `check` and `kept_bytes` are skipped."""
    commands: Mapping[type[Command], Apply]
    queries: Mapping[type[Query], Ask]
    """Each is one SELECT, so that it sees one state; raises NotFound or InvalidInput."""
    answers: Answers
    """What `Ok.value` of a command, or a query, looks like."""
    buffered: Mapping[Apply, BufferedApply] = field(default_factory=dict)
    """Shortcuts for apply functions. Each has exactly the same effect, or does nothing and returns None."""
    events: Sequence[type[Event]] = ()
    contents: Mapping[type[Event], ContentOf] = field(default_factory=dict)
    """Events emitted with their content, and how to read that later, by the event's fields and its revision:
    None if it has been replaced since."""
    tallies: Mapping[str, Tally] = field(default_factory=dict)
    """What the domain counts in `context.counts`, by name."""
    kept_bytes: Callable[[sqlite3.Connection], int] | None = None
    """The domain's share of the tally `state.bytes`, summed up from its tables anew; for checks only."""
    grows: Mapping[type[Command], Callable[[Any], bool]] = field(default_factory=dict)
    """Commands that may store something, with whether this one does: then it is refused for lack of space."""
    due: Due | None = None
    """What has to be proposed because time passed: `due(db, now_ms)` only reads, and names what it saw."""
    upgrades: Mapping[int, str] = field(default_factory=dict)
    """For domains defined outside raftos: by format below 10, the SQL that leads to the next one."""
    check: Callable[[sqlite3.Connection], Iterable[str]]
    """The invariants: one sentence for each that does not hold."""
    validate: Mapping[type[Command | Query], Callable[[Any], None]] = field(default_factory=dict)
    """Validators as the first release declared them; each becomes the `validate` method of its class."""

    def __post_init__(self) -> None:
        """Accept the first release's forms: separate validators, and a plain limit for each tally."""
        for kind, validator in self.validate.items():
            kind.validate = lambda request, run=validator: run(request)  # type: ignore[method-assign]
        declared: Mapping[str, Tally | int] = self.tallies
        tallies = {name: Tally(each) if isinstance(each, int) else each for name, each in declared.items()}
        object.__setattr__(self, "tallies", tallies)

    @property
    def offered(self) -> list[type[Command]]:
        """The commands that anybody may propose."""
        return [kind for kind in self.commands if not kind.internal]


def limits_of(domains: Iterable[Domain]) -> dict[type, Callable[[Any], None]]:
    """The validator of each command and query, as the first release offered them."""
    kinds: list[type[Command | Query]] = []
    for domain in domains:
        kinds += [*domain.commands, *domain.queries]
    return {kind: kind.validate for kind in kinds}


def upgrades_of(domains: Iterable[Domain]) -> dict[int, str]:
    """By format of the state, the SQL that leads all these domains to the next one."""
    steps: dict[int, str] = {}
    for domain in domains:
        for number, statements in domain.upgrades.items():
            steps[number] = f"{steps.get(number, '')} {statements}"
    return steps


def decoder_of(kinds: Iterable[type[msgspec.Struct]]) -> msgspec.msgpack.Decoder[Any]:
    """A msgpack decoder that tells these tagged kinds apart."""
    return msgspec.msgpack.Decoder(reduce(or_, kinds))
