"""Runs admitted queries on a reader, applying the policy rules that need the state."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from raftos.errors import RaftosError
from raftos.member.policy.rules import Rule
from raftos.rpc.base import Identity
from raftos.state.command import Query
from raftos.state.domain import Ask
from raftos.state.machine import Reader
from raftos.state.short_reader import OverBudget

TURN_S = 0.02
"""How long one request may use the reader thread before the next request's turn."""
LOOP_TURN_S = 0.002
"""The same on the event loop, where a longer turn would count as lag and slow down the writes."""

Replacement = Callable[[sqlite3.Connection, Identity, Any], Any]
"""A caller's own function for a query, which returns the result in the form that the caller needs."""


class Guarded(NamedTuple):
    """A query whose rule has a lookup or its own answer, or whose caller has its own function."""

    query: Query
    who: Identity
    rule: Rule
    replacement: Replacement | None = None

    @property
    def point(self) -> bool:
        return self.query.point

    def run(self, db: sqlite3.Connection, ask: Ask) -> Any:
        """Check the rule's lookup, and run the query or the rule's replacement for it."""
        if self.rule.lookup:
            self.rule.lookup(db, self.who, self.query)
        if self.rule.answer:
            return self.rule.answer(db, self.who, self.query)
        if self.rule.visible:
            return ask(db, self.query, self.rule.visible(self.who))
        if self.replacement:
            return self.replacement(db, self.who, self.query)
        return ask(db, self.query)


DEFERRED = object()
"""The result of a query that was not run, because its request had used up its budget."""


class Budget:
    """The bytes that the results of one request may take. The query that exceeds it is the last to run."""

    def __init__(self, size_bytes: int, encode: Callable[[Any], bytes]) -> None:
        self.left_bytes = size_bytes
        self.encode = encode


class Metered(NamedTuple):
    """A query whose result is returned encoded, and charged to a budget."""

    query: Query | Guarded
    budget: Budget

    @property
    def point(self) -> bool:
        return self.query.point

    def answer(self, reader: Reader) -> Any:
        """Run the query, and charge its encoded result to the budget; DEFERRED if that is used up."""
        if self.budget.left_bytes <= 0:
            return DEFERRED
        result = _answer(reader, self.query)
        if isinstance(result, RaftosError):
            return result.with_traceback(None)
        encoded = self.budget.encode(result)
        self.budget.left_bytes -= len(encoded)
        return encoded


Admitted = Query | Guarded | Metered


def answer_all(reader: Reader, queries: Sequence[Admitted]) -> list[Any | RaftosError]:
    """Run the queries, and return the result or the error of each."""
    return [each.answer(reader) if isinstance(each, Metered) else _answer(reader, each) for each in queries]


def answer_some(reader: Reader, queries: Sequence[Admitted]) -> list[Any | RaftosError]:
    """Run the first queries, until they have taken `TURN_S`."""
    results = []
    until_s = time.monotonic() + TURN_S
    for query in queries:
        results += answer_all(reader, [query])
        if time.monotonic() >= until_s:
            break
    return results


def answer_short(reader: Reader, queries: Sequence[Admitted]) -> tuple[list[Any | RaftosError], bool]:
    """Run the first queries for `LOOP_TURN_S`; also return whether the next needs the reader thread."""
    results: list[Any | RaftosError] = []
    until_s = time.monotonic() + LOOP_TURN_S
    with reader.together():
        for query in queries:
            try:
                result = query.answer(reader) if isinstance(query, Metered) else _answer(reader, query)
            except OverBudget:
                return results, True
            results.append(result)
            if time.monotonic() >= until_s:
                break
    return results, False


def _answer(reader: Reader, query: Query | Guarded) -> Any | RaftosError:
    """Run one query, and return its result or its error."""
    try:
        if isinstance(query, Guarded):
            return reader.query(query.query, query.run)
        return reader.query(query)
    except RaftosError as error:
        return error
