"""Posts, lists and searches chat messages on one state machine."""

from __future__ import annotations

from typing import Any

from raftos.state.command import Failed, Rejected
from raftos.state.domains.chat import History, Post, Search
from tests.unit.state.feeder import Feeder

LARGEST_TEXT = "x" * 64 * 1024


def post(text: str = "hello", room: str = "r", sender: str = "ann", reply_to: int | None = None) -> Post:
    return Post(room, sender, text, reply_to)


def code_of(result: object) -> str:
    assert isinstance(result, Rejected), result
    return result.code


def sequences(feeder: Feeder, **conditions: Any) -> list[int]:
    return [message.sequence for message in feeder.ask(History("r", **conditions)).items]


def settle(feeder: Feeder) -> None:
    """Apply due commands until none remain, as the leader does."""
    while commands := feeder.due():
        assert not [result for result in feeder.do(*commands) if isinstance(result, Failed)]


def found(feeder: Feeder, text: str, room: str | None = None) -> list[tuple[str, int]]:
    return [(each.room, each.sequence) for each in feeder.ask(Search(text, room, limit=100)).items]
