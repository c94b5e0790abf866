"""Quotas: limits on the replicated state.

Each tally (`state/tally.py`) has a limit. `quota.set` changes it through the log, so that every member
rejects the same commands. The quotas are `state.bytes` and the tallies in `Domain.tallies`, except unlimited
bookkeeping tallies and those of a feature level that is not enabled.

| quota         | once it is reached                                                                 |
|---------------|------------------------------------------------------------------------------------|
| `state.bytes` | commands that store data are rejected as `no_space`; the status shows alarm NOSPACE |
| any other     | commands that would exceed it are rejected as `limit_reached`                      |

A quota below current usage needs `force`. Nothing is deleted then: reads, deletes and quota changes continue,
and writes that add usage are rejected until enough is deleted or the quota is raised. `state.bytes` is at
least 1 MiB, so that a value of the maximum size always fits.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from raftos.levels import REFUSALS_SINCE
from raftos.state.command import Answers, Command, Event, Query, described
from raftos.state.features import since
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


# The command that changes a quota's limit


class Set(Command, frozen=True, tag="quota.set"):
    """Set a quota. While usage exceeds it, writes that increase usage are rejected.

    Rejected with `not_found` for an unknown quota, and with `conflict` below its usage.
    """

    name: Name
    most: Most
    force: Annotated[
        bool | msgspec.UnsetType, described("Allow a limit below the usage."), since(REFUSALS_SINCE)
    ] = msgspec.UNSET

    def validate(self) -> None:
        check_name("name", self.name, MAX_NAME_BYTES)
        check_number("most", self.most, MIN_STATE_BYTES if self.name == STATE_BYTES else 0)


# The query that lists quotas and their usage


class List(Query, frozen=True, tag="quota.list"):
    """List all quotas and their usage, by name."""


# Response types of the quota command and query, and the event for a changed limit


class Quota(msgspec.Struct, frozen=True):
    """A quota's name, usage and limit."""

    name: str
    value: int
    most: int


class Quotas(msgspec.Struct, frozen=True):
    items: list[Quota]


class QuotaChanged(Event, frozen=True, tag="quota.changed"):
    """A quota's limit changed."""

    name: Annotated[str, described("The quota.")]
    most: Annotated[int, described("Its new limit.")]


ANSWERS: Answers = {Set: Quota, List: Quotas}
"""The response type of each command and query."""
