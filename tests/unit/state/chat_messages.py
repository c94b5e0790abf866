"""Posts, lists and searches chat messages on one state machine."""

from __future__ import annotations

from contextlib import closing
from typing import Any
from unittest.mock import patch

from raftos.levels import LOCAL_INDEX_SINCE
from raftos.state.command import Failed, Rejected
from raftos.state.domains.chat import History, Post, Search, indexing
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
    """Apply due commands until none remain, as the leader does, and index every message."""
    while commands := feeder.due():
        assert not [result for result in feeder.do(*commands) if isinstance(result, Failed)]
    if feeder.machine.level >= LOCAL_INDEX_SINCE:
        with patch.object(indexing, "TAIL_BYTES", 1):
            update_index(feeder)


def update_index(feeder: Feeder, **options: Any) -> None:
    with closing(feeder.machine.reader()) as reader:
        indexing.Indexer(feeder.machine.search_index, reader, **options).update()


def found(feeder: Feeder, text: str, room: str | None = None) -> list[tuple[str, int]]:
    return [(each.room, each.sequence) for each in feeder.ask(Search(text, room, limit=100)).items]
