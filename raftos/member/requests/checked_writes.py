"""Collects the results of checking a batch of writes, by position in the batch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeVar

from raftos.errors import RaftosError
from raftos.levels import LEVEL
from raftos.member.policy.rules import Rule
from raftos.member.requests.proposer import Write
from raftos.state.command import Command
from raftos.state.domains import chat, files, inodes, kv

SIMPLE = frozenset({kv.Put, kv.Increment, kv.Delete, kv.Touch, kv.Txn, chat.Post})
"""Commands that are not prepared or audited, and name no task, upload or secret. Only a post is signed."""

Value = TypeVar("Value")


class CheckedWrites:
    def __init__(self) -> None:
        self.admitted: dict[int, Write] = {}
        self.refused: dict[int, RaftosError] = {}
        self.simple: dict[type[Command], Rule] = {}
        """SIMPLE kinds that passed every check once. Further ones need only `Rule.check` and `validate`."""
        self.others: dict[int, Write] = {}
        """The admitted writes of all other kinds."""
        self.lookups: dict[int, tuple[Rule, Command]] = {}
        self.uploads: dict[int, Command] = {}

    def admit(self, place: int, write: Write, rule: Rule, level: int) -> None:
        _, command = self.admitted[place] = write
        if type(command) in SIMPLE and not rule.lookup and level == LEVEL:
            self.simple[type(command)] = rule
            return
        self.others[place] = write
        if (
            isinstance(command, files.Commit | files.CommitMany | files.Part | inodes.SaveInode)
            and command.upload
        ):
            self.uploads[place] = command

    def accepted(self) -> list[Write]:
        """Return the admitted writes that no later check rejected."""
        return [write for place, write in self.admitted.items() if place not in self.refused]


def in_order(refused: Mapping[int, RaftosError], outcomes: Sequence[Value]) -> list[Value | RaftosError]:
    """Merge the outcomes of accepted requests with the errors of rejected ones, in request order."""
    if not refused:
        return list(outcomes)
    others = iter(outcomes)
    return [refused.get(place) or next(others) for place in range(len(refused) + len(outcomes))]
