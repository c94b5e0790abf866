"""The commands, queries and events of counters. Clients import this module too.

Invariants: no counter is negative, and a counter that is 0 has no row.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.levels import COUNTERS_SINCE
from raftos.state.command import Answers, Command, Event, Query, described
from raftos.state.limits import check_name, check_number

MAX_NAME_BYTES = 200
MAX_AMOUNT = 2**53 - 1
MAX_COUNTERS = 100_000
COUNT = "counters.count"
"""The tally of counters that are not 0. Its limit is a quota."""

Name = Annotated[str, described("The counter's name.", minLength=1, maxLength=MAX_NAME_BYTES)]


class Add(Command, frozen=True, tag="counters.add"):
    """Add an amount to a counter. Rejected if the result would be negative."""

    since: ClassVar[int] = COUNTERS_SINCE

    name: Name
    amount: Annotated[int, described("Negative to subtract.", minimum=-MAX_AMOUNT, maximum=MAX_AMOUNT)] = 1

    def validate(self) -> None:
        check_name("name", self.name, MAX_NAME_BYTES)
        check_number("amount", self.amount, -MAX_AMOUNT, MAX_AMOUNT)


class Get(Query, frozen=True, tag="counters.get"):
    """Get a counter's value; 0 if it was never changed."""

    min_level: ClassVar[int] = COUNTERS_SINCE
    point: ClassVar[bool] = True  # Runs on the event loop; only for one row.

    name: Name

    def validate(self) -> None:
        check_name("name", self.name, MAX_NAME_BYTES)


class Counter(msgspec.Struct, frozen=True):
    name: Name
    amount: Annotated[int, described("Its value.")]


class Changed(Event, frozen=True, tag="counters.changed"):
    """An amount was added to a counter."""

    name: Name  # Watchers filter by the first field.


ANSWERS: Answers = {Add: Counter, Get: Counter}
