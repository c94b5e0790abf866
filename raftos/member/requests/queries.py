"""Runs admitted queries on a reader, applying the policy rules that need the state."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from raftos.errors import RaftosError
from raftos.member.policy.rules import Rule
from raftos.rpc.base import Identity
from raftos.state.command import Query
from raftos.state.domain import Ask
from raftos.state.machine import Reader


class Guarded(NamedTuple):
    """A query whose rule has a lookup or its own answer."""

    query: Query
    who: Identity
    rule: Rule

    @property
    def point(self) -> bool:
        return self.query.point

    def run(self, db: sqlite3.Connection, ask: Ask) -> msgspec.Struct:
        if self.rule.lookup:
            self.rule.lookup(db, self.who, self.query)
        return self.rule.answer(db, self.who, self.query) if self.rule.answer else ask(db, self.query)


Admitted = Query | Guarded


def answer_all(reader: Reader, queries: Sequence[Admitted]) -> list[Any | RaftosError]:
    """The answer or the error of each query."""
    return [_answer(reader, query) for query in queries]


def _answer(reader: Reader, query: Admitted) -> Any | RaftosError:
    try:
        return reader.query(query.query, query.run) if isinstance(query, Guarded) else reader.query(query)
    except RaftosError as error:
        return error
