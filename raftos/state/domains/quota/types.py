"""Quotas: limits on the replicated state.

Each tally (`state/tally.py`) has a limit, and `quota.set` changes it: for the whole cluster, through the
log, so that every member refuses the same command. Settable are `state.bytes` and whatever a domain names
in `Domain.tallies`, except what is mere bookkeeping, and what came with a feature level that is not enabled.

| quota         | once it is reached                                                                     |
|---------------|----------------------------------------------------------------------------------------|
| `state.bytes` | what would store more is refused as `no_space`; the alarm NOSPACE says so in the status |
| any other     | what would make one more is refused as `limit_reached`                                 |

A quota may be set below what there is. Nothing is deleted then: reads, deletes and quotas themselves go
on, and growing writes are refused until enough was deleted or the quota raised. `state.bytes` is never
below 1 MiB, so that there is always room for a largest value.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from raftos.state.command import Answers, Command, Event, Query, described
from raftos.state.limits import MAX_INTEGER, check_name, check_number
from raftos.state.tally import STATE_BYTES

MAX_NAME_BYTES = 64
MIN_STATE_BYTES = 1024 * 1024

Name = Annotated[
    str,
    described("The quota's name, as listed by `quota.list`.", minLength=1, maxLength=MAX_NAME_BYTES),
]
Most = Annotated[
    int,
    described(
        f"The limit; for `{STATE_BYTES}` at least {MIN_STATE_BYTES}.",
        minimum=0,
        maximum=MAX_INTEGER,
    ),
]


# Commands


class Set(Command, frozen=True, tag="quota.set"):
    """Set a quota. While usage exceeds it, writes that increase usage are rejected.

    Rejected with `not_found` for an unknown quota.
    """

    name: Name
    most: Most

    def validate(self) -> None:
        check_name("name", self.name, MAX_NAME_BYTES)
        check_number("most", self.most, MIN_STATE_BYTES if self.name == STATE_BYTES else 0)


# Queries


class List(Query, frozen=True, tag="quota.list"):
    """List all quotas and their usage, by name."""


# Answers and events


class Quota(msgspec.Struct, frozen=True):
    """A quota's name, usage and limit."""

    name: str
    value: int
    most: int


class Quotas(msgspec.Struct, frozen=True):
    items: list[Quota]


class QuotaChanged(Event, frozen=True, tag="quota.changed"):
    """A quota's limit changed."""

    name: str
    most: int


ANSWERS: Answers = {Set: Quota, List: Quotas}
"""The answer to each command and query."""
