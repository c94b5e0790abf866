"""A model-based test that compares the chat domain with plain lists under random operations."""

from __future__ import annotations

import re
import shutil
import tempfile
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from raftos.state.command import Command, Ok, Rejected, Result
from raftos.state.domains import chat
from raftos.state.domains.chat import Archive, Create, Edit, History, Mark, Post, Redact, Search, Trim
from raftos.state.domains.chat.domain import DOMAIN
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder

pytestmark = pytest.mark.slow

ROOMS = st.sampled_from(["a", "b", "c"])
SENDERS = st.sampled_from(["ann", "bob"])
TEXTS = st.sampled_from(["hello", "hello there", "bye", "Hello again"])
SEQUENCES = st.integers(1, 8)
at_newest_level = precondition(lambda model: model.mode != "first level")


class ModelMessage(msgspec.Struct):
    """The model of a message; `revision` is that of its post, and orders messages across rooms."""

    sender: str
    text: str
    sent_ms: int
    revision: int
    reply_to: int | None
    edited: bool = False


class Room(msgspec.Struct):
    """The model of a room, with its messages by sequence in posting order."""

    keep_messages: int | None
    keep_ms: int | None
    archived: bool = False
    last: int = 0
    messages: dict[int, ModelMessage] = {}
    markers: dict[str, int] = {}

    def surplus(self, now_ms: int, before: int) -> list[int]:
        """Return the sequences below `before` that retention allows to delete, oldest first."""
        found = []
        for sequence, message in self.messages.items():
            is_old = self.keep_ms is not None and message.sent_ms <= now_ms - self.keep_ms
            is_over = self.keep_messages is not None and sequence <= self.last - self.keep_messages
            if sequence >= before or not (is_old or is_over):
                break
            found.append(sequence)
        return found


class ChatModel(RuleBasedStateMachine):
    """Applies random chat commands to both a state machine and a model."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(tempfile.mkdtemp())
        self.feeder = Feeder(self.folder / "state")
        self.feeder.keep_reader()
        self.rooms: dict[str, Room] = {}
        self.revision = 0

    @initialize(mode=st.sampled_from(["buffered", "unbuffered", "first level"]))
    def start(self, mode: str) -> None:
        self.mode = mode
        if mode != "first level":
            enabled(self.feeder.machine)
        self.configure()

    def configure(self) -> None:
        self.reader = self.feeder.machine.local_reader()
        if self.mode == "unbuffered":
            self.feeder.machine._commands.buffered.clear()

    def teardown(self) -> None:
        self.feeder.close()
        shutil.rmtree(self.folder)

    def send(self, command: Command, expected: str | None) -> Any:
        """Apply a command; `expected` is the error code that the model predicts, or None for success."""
        result: Result
        [result] = self.feeder.do(command)
        if expected is not None:
            assert isinstance(result, Rejected), result
            assert result.code == expected
            return None
        assert isinstance(result, Ok), result
        self.revision += 1
        return result.value

    @rule(room=ROOMS, keep_messages=st.none() | st.integers(1, 3), keep_ms=st.none() | st.integers(1, 30))
    def create(self, room: str, keep_messages: int | None, keep_ms: int | None) -> None:
        expected_code = "conflict" if room in self.rooms else None
        if self.send(Create(room, keep_messages, keep_ms), expected_code):
            self.rooms[room] = Room(keep_messages, keep_ms)

    @rule(room=ROOMS)
    def archive(self, room: str) -> None:
        known = self.rooms.get(room)
        expected_code = "not_found" if known is None else "conflict" if known.archived else None
        if self.send(Archive(room), expected_code) and known:
            known.archived = True

    @at_newest_level
    @rule(room=ROOMS)
    def reopen_room(self, room: str) -> None:
        known = self.rooms.get(room)
        expected_code = "not_found" if known is None else None if known.archived else "conflict"
        if self.send(chat.Reopen(room), expected_code) and known:
            known.archived = False

    @at_newest_level
    @rule(room=ROOMS, keep_messages=st.none() | st.integers(1, 3), keep_ms=st.none() | st.integers(1, 30))
    def retain(self, room: str, keep_messages: int | None, keep_ms: int | None) -> None:
        known = self.rooms.get(room)
        if (
            self.send(chat.SetRetention(room, keep_messages, keep_ms), None if known else "not_found")
            and known
        ):
            known.keep_messages, known.keep_ms = keep_messages, keep_ms

    @at_newest_level
    @rule(room=ROOMS)
    def delete(self, room: str) -> None:
        self.send(chat.Delete(room), None if self.rooms.pop(room, None) else "not_found")

    @rule(room=ROOMS, sender=SENDERS, text=TEXTS, reply_to=st.none() | SEQUENCES)
    def post(self, room: str, sender: str, text: str, reply_to: int | None) -> None:
        known = self.rooms.get(room)
        expected_code = None
        if known is None or (not known.archived and (reply_to or 0) > known.last):
            expected_code = "not_found"
        elif known.archived:
            expected_code = "conflict"
        answer = self.send(Post(room, sender, text, reply_to), expected_code)
        if answer and known:
            known.last += 1
            message = ModelMessage(sender, text, self.feeder.now_ms, self.revision, reply_to)
            known.messages[known.last] = message
            assert answer == {"room": room, "sequence": known.last, "revision": self.revision}

    def refusal(self, room: str, sequence: int, sender: str) -> str | None:
        known = self.rooms.get(room)
        if known is None or sequence not in known.messages:
            return "not_found"
        return None if known.messages[sequence].sender == sender else "denied"

    @rule(room=ROOMS, sequence=SEQUENCES, sender=SENDERS, text=TEXTS)
    def edit(self, room: str, sequence: int, sender: str, text: str) -> None:
        expected_code = self.refusal(room, sequence, sender)
        if expected_code is None and (
            self.rooms[room].archived or not self.rooms[room].messages[sequence].text
        ):
            expected_code = "conflict"
        if self.send(Edit(room, sequence, text, sender), expected_code):
            message = self.rooms[room].messages[sequence]
            message.text, message.edited = text, True

    @rule(room=ROOMS, sequence=SEQUENCES, sender=SENDERS)
    def redact(self, room: str, sequence: int, sender: str) -> None:
        if self.send(Redact(room, sequence, sender), self.refusal(room, sequence, sender)):
            self.rooms[room].messages[sequence].text = ""

    @rule(room=ROOMS, reader=SENDERS, sequence=st.integers(0, 8))
    def mark(self, room: str, reader: str, sequence: int) -> None:
        known = self.rooms.get(room)
        expected_code = "not_found" if known is None or sequence > known.last else None
        if self.send(Mark(room, reader, sequence), expected_code) and known:
            if sequence == 0:
                known.markers.pop(reader, None)
            else:
                known.markers[reader] = max(sequence, known.markers.get(reader, 0))

    @rule(room=ROOMS, before=st.integers(1, 9))
    def trim(self, room: str, before: int) -> None:
        known = self.rooms.get(room)
        gone = known.surplus(self.feeder.now_ms, before) if known else []
        expected_code = "not_found" if known is None else None if gone else "conflict"
        if self.send(Trim(room, before), expected_code) and known:
            for sequence in gone:
                del known.messages[sequence]

    @rule(share=st.integers(1, 3))
    def lead(self, share: int) -> None:
        """Apply some of the due commands, as the leader would."""
        due = self.reader.due(self.feeder.now_ms)
        for command in due[: len(due) // share]:
            [result] = self.feeder.do(command)
            self.revision += isinstance(result, Ok)
            if isinstance(command, Trim) and isinstance(result, Ok):
                known = self.rooms[command.room]
                for sequence in known.surplus(self.feeder.now_ms, command.before_sequence):
                    del known.messages[sequence]

    @rule(passed_ms=st.integers(1, 20))
    def wait(self, passed_ms: int) -> None:
        self.feeder.now_ms += passed_ms

    @rule()
    def reopen(self) -> None:
        self.feeder.reopen()
        self.configure()

    @rule(
        room=st.none() | ROOMS,
        word=st.sampled_from(["hello", "again", "there", "bye"]),
        leave_out=st.booleans(),
    )
    def search(self, room: str | None, word: str, leave_out: bool) -> None:
        """Check that a search returns the model's matches, newest first, in one room or in all."""
        if room is not None and room not in self.rooms:
            return
        matching = [
            (message.revision, name, sequence)
            for name, known in self.rooms.items()
            if room in {None, name}
            for sequence, message in known.messages.items()
            if re.search(word, message.text, re.IGNORECASE) and not (leave_out and "there" in message.text)
        ]
        found = self.reader.query(Search(f"{word} -there" if leave_out else word, room)).items
        expected = [(name, sequence) for _, name, sequence in sorted(matching, reverse=True)][:20]
        assert [(each.room, each.sequence) for each in found] == expected

    @invariant()
    def both_say_the_same(self) -> None:
        assert not list(DOMAIN.check(self.feeder.machine._connection()))
        assert self.feeder.machine.revision == self.revision
        listed = {item.room: item for item in self.reader.query(chat.Rooms()).items}
        assert listed.keys() == self.rooms.keys()
        for name, known in self.rooms.items():
            history = self.reader.query(History(name))
            assert listed[name].archived == known.archived
            assert listed[name].first == history.first
            assert listed[name].last == history.last
            assert history.first == known.last - len(known.messages) + 1
            assert history.last == known.last
            assert [
                (each.sequence, each.sender, each.text, each.reply_to, each.edited_at is not None)
                for each in history.items
            ] == [
                (sequence, message.sender, message.text, message.reply_to, message.edited)
                for sequence, message in known.messages.items()
            ]
            markers = self.reader.query(chat.Markers(name)).items
            assert {each.reader: each.sequence for each in markers} == known.markers


# The number of examples follows the profile: few in CI, and more in the nightly search.
ChatModel.TestCase.settings = settings(
    max_examples=settings().max_examples // 2, stateful_step_count=40, deadline=None
)
test_chat_follows_the_model = ChatModel.TestCase
