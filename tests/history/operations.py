"""The operations of a recorded history, which are the input of the checkers in this package.

Each operation has an invocation time and a return time, on one monotonic clock. Its outcome determines when
it may have taken effect:

    outcome                                           takes effect
    done, or a conflict                               at one instant between the two times
    unknown (`OutcomeUnknown`)                        at any instant after the invocation, or never
    refused (`NoQuorum`, `NotReady`, `Unreachable`)   never

Every write is a small transaction of comparisons, puts and deletes; a plain put has one value and no
comparison. All written values must be unique, so that a read identifies the write that it saw. `check_values`
enforces this.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

NEVER = math.inf
"""The return time of an operation whose outcome is unknown."""


class Cell(NamedTuple):
    """The version and value of a key. The version is 0 if the key does not exist."""

    version: int
    value: str


ABSENT = Cell(0, "")


class Outcome(Enum):
    DONE = "done"
    CONFLICT = "conflict"
    UNKNOWN = "unknown"
    REFUSED = "refused"


@dataclass(frozen=True, kw_only=True)
class Operation:
    """One call of one client. Times are seconds."""

    client: str
    invoked: float
    returned: float


@dataclass(frozen=True, kw_only=True)
class Read(Operation):
    """An atomic read of one or more keys."""

    found: Mapping[str, Cell]
    revisions: Mapping[str, int] = field(default_factory=dict)
    """The revision of each key that exists."""

    def __str__(self) -> str:
        return "read " + ", ".join(f"{key}={_shown(cell)}" for key, cell in sorted(self.found.items()))


@dataclass(frozen=True, kw_only=True)
class Write(Operation):
    """An atomic transaction: compare versions (0 means absent), then set or delete keys."""

    writes: Mapping[str, str | None]
    """The value of each key, None where it is deleted."""
    compare: Mapping[str, int] = field(default_factory=dict)
    outcome: Outcome = Outcome.DONE
    versions: Mapping[str, int] = field(default_factory=dict)
    """The new version of each key that was set, if the response included it."""
    missing: Mapping[str, bool] = field(default_factory=dict)
    """For each deleted key, whether it was already absent, if the response included that."""
    revision: int | None = None

    def __str__(self) -> str:
        parts = [f"if {key}@{version}" for key, version in sorted(self.compare.items())]
        for key, value in sorted(self.writes.items()):
            told = f"@{self.versions[key]}" if key in self.versions else ""
            parts.append(f"delete {key}" if value is None else f"put {key}={value}{told}")
        return ", ".join(parts) + ("" if self.outcome is Outcome.DONE else f": {self.outcome.value}")

    @property
    def keys(self) -> set[str]:
        return {*self.writes, *self.compare}


def _shown(cell: Cell) -> str:
    return f"{cell.value}@{cell.version}" if cell.version else "absent"


class Window(NamedTuple):
    """A time interval during which a fault was injected."""

    name: str
    began: float
    ended: float


class Violation(AssertionError):
    """A history violates a consistency guarantee. The message names it and the operations involved."""


def keys_of(operation: Read | Write) -> set[str]:
    return set(operation.found) if isinstance(operation, Read) else operation.keys


def groups(operations: Iterable[Read | Write]) -> list[set[str]]:
    """Partition the keys into groups, so that each operation touches only one group.

    A history is linearizable if the history of each group is (Herlihy and Wing 1990).
    """
    found: list[set[str]] = []
    for operation in operations:
        keys = keys_of(operation)
        touched = [group for group in found if group & keys]
        if len(touched) == 1 and keys <= touched[0]:
            continue
        found = [group for group in found if group not in touched]
        found.append(keys.union(*touched))
    return sorted(found, key=min)


def check_values(operations: Sequence[Read | Write]) -> None:
    """Raise ValueError if two writes set the same value, which would make the checks unsound."""
    known: set[str] = set()
    for operation in operations:
        if isinstance(operation, Write):
            values = [value for value in operation.writes.values() if value is not None]
            if len(set(values)) < len(values) or known & set(values):
                raise ValueError(f"two writes of one value: {operation}")
            known.update(values)
