"""Collects the results of checking a batch of writes, by position in the batch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeVar

from raftos.errors import RaftosError
from raftos.levels import LEVEL
from raftos.member.policy.rules import Check, Request, Rule
from raftos.member.requests.proposer import Write
from raftos.state.command import Command

Value = TypeVar("Value")


class CheckedWrites:
    def __init__(self) -> None:
        self.admitted: dict[int, Write] = {}
        self.refused: dict[int, RaftosError] = {}
        self.simple: dict[type[Command], tuple[Check | None, Request]] = {}
        """The kinds with `Request.simple` that have passed every check once."""
        self.others: dict[int, Write] = {}
        """The admitted writes of all other kinds."""
        self.lookups: dict[int, tuple[Rule, Command]] = {}
        self.uploads: dict[int, Command] = {}

    def admit(self, index: int, write: Write, request: Request, rule: Rule, level: int) -> None:
        """Record a write as admitted, and note which further checks it needs."""
        self.admitted[index] = write
        _, command = write
        if request.is_simple(command) and not rule.lookup and level == LEVEL:
            self.simple[type(command)] = rule.check, request
            return
        self.others[index] = write
        if request.uploads and getattr(command, "upload", None):
            self.uploads[index] = command

    def accepted(self) -> list[Write]:
        """Return the admitted writes that no later check rejected."""
        return [write for index, write in self.admitted.items() if index not in self.refused]


def in_order(refused: Mapping[int, RaftosError], outcomes: Sequence[Value]) -> list[Value | RaftosError]:
    """Merge the outcomes of accepted requests with the errors of rejected ones, in request order."""
    if not refused:
        return list(outcomes)
    accepted = iter(outcomes)
    total = len(refused) + len(outcomes)
    return [refused[index] if index in refused else next(accepted) for index in range(total)]
