"""The state of the terminal chat, without terminal or network I/O.

The model caches a *window* of the open room: messages `low` to `high`, without gaps, at most `MAX_CACHED` of
them. A window that `follows` is kept up to date with the newest message. After a jump to an old message, or
after paging far back, it stops following and grows only when the user pages.

A message from this user is *outgoing* until it appears in the window:

| state             | event                       | next state                              |
|-------------------|-----------------------------|-----------------------------------------|
| waiting           | earlier messages are done   | sending; removed once in the window     |
| sending           | the cluster acknowledges it | sent; removed once in the window        |
| sending           | it definitely failed        | failed; the text and reason are kept    |
| sending           | the outcome is unknown      | unknown; removed once in the window     |
| failed or unknown | the user retries it         | waiting                                 |
| failed or unknown | the user discards it        | removed                                 |
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import count
from typing import Literal

import msgspec

from raftos.client.events import Event
from raftos.rpc.beacons import Beacon
from raftos.state.domains.chat import Message, RoomInfo

MAX_CACHED = 2_000
TYPING = "typing"
HERE = "here"


class Room(msgspec.Struct):
    """A chat room with messages `first` to `last`. `read` is the user's last read one; None if unknown."""

    name: str
    first: int = 1
    last: int = 0
    archived: bool = False
    read: int | None = None
    seen: int = 0
    """The user has seen all unread messages up to this one, though the marker may not have moved yet."""
    edited: tuple[int, ...] = ()
    """The read messages into which a mention of the user was edited."""

    @property
    def first_unread(self) -> int:
        return max(self.read or 0, self.seen, self.first - 1) + 1

    @property
    def unread(self) -> int:
        return 0 if self.read is None else max(0, self.last + 1 - self.first_unread)

    @property
    def missed(self) -> int:
        """The number of messages that are unread, or have a new mention."""
        return self.unread + len(self.edited)


class Outgoing(msgspec.Struct, eq=False):
    """A message typed by this user, or an edit of message `edits`, that is not in the loaded history yet.

    `after` is the room's last sequence number when the user submitted the text, so the delivered message must
    have a higher one. `key` is a negative number that serves as its id until it has a sequence number.
    """

    key: int
    room: str
    text: str
    reply_to: int | None = None
    edits: int | None = None
    after: int = 0
    state: Literal["waiting", "sending", "sent", "failed", "unknown"] = "waiting"
    reason: str = ""
    sequence: int | None = None
    replaces: str | None = None
    """The text from which an edit began. The edit fails if the message has another one."""

    @property
    def stuck(self) -> bool:
        """Whether sending failed or has an unknown outcome, so the user must retry or discard the message."""
        return self.state in {"failed", "unknown"}


class Window(msgspec.Struct):
    """The cached messages `low` to `high` of a room; empty if `high` is less than `low`."""

    room: str
    messages: list[Message]
    low: int
    high: int
    follows: bool
    unread_from: int | None = None
    """The sequence number of the first message that was unread when the room was opened."""
    quoted: dict[int, Message | None] = msgspec.field(default_factory=dict)
    """Messages that replies quote but that are outside the loaded range; None if no longer retained."""

    def message(self, sequence: int) -> Message | None:
        """Return the loaded or quoted message with this sequence number, if it is cached."""
        if self.low <= sequence <= self.high:
            return self.messages[sequence - self.low]
        return self.quoted.get(sequence)


class ConnectionStatus(msgspec.Struct, frozen=True):
    """The connection status: the connected member, and the last disconnected one with the reason.

    `since_s` is the monotonic time of the last change.
    """

    member: str | None = None
    lost: str | None = None
    reason: str = "is gone"
    since_s: float = 0.0


class Model:
    """All state that the chat displays, except the text in the input field."""

    def __init__(self, user: str) -> None:
        self.user = user
        self.rooms: dict[str, Room] = {}
        self.window: Window | None = None
        self.outgoing: list[Outgoing] = []
        self.people: list[Beacon] = []
        self.link = ConnectionStatus()
        self.at_bottom = True
        """Whether the view is scrolled to the last loaded message."""
        self.looking = True
        """Whether the terminal has focus; true if the terminal does not report focus."""
        self.stale: set[int] = set()
        """Sequence numbers of cached messages that have changed and must be fetched again."""
        self.has_stale_mentions = False
        """Whether the rooms' `edited` may have changed, and must be fetched again."""
        self._numbers = count(1)
        self._own: set[tuple[str, int]] = set()
        """(room, sequence) of this client's delivered messages, so that none is taken for a pending one."""

    # The list of rooms.

    @property
    def room(self) -> Room | None:
        """The open room, or None."""
        return self.rooms.get(self.window.room) if self.window else None

    def list_rooms(self, infos: Iterable[RoomInfo]) -> None:
        """Replace the list of rooms, keeping the known read markers."""
        listed = {}
        for info in infos:
            known = self.rooms.get(info.room)
            listed[info.room] = Room(info.room, info.first, info.last, info.archived)
            if known:
                listed[info.room].read = known.read
                listed[info.room].seen = known.seen
                listed[info.room].edited = known.edited
        self.rooms = listed

    def read_up_to(self, room: str, sequence: int) -> None:
        """Set the user's read marker in a room."""
        known = self.rooms.get(room)
        if known is not None:
            known.read = sequence

    def listed(self) -> list[Room]:
        """Return the rooms in display order: by name, with archived rooms last."""
        return sorted(self.rooms.values(), key=lambda room: (room.archived, room.name))

    def neighbour(self, step: int) -> str | None:
        """Return the name of the room `step` places below the open one, wrapping around."""
        rooms = self.listed()
        if self.room not in rooms:
            return rooms[0].name if rooms else None
        return rooms[(rooms.index(self.room) + step) % len(rooms)].name

    def first_choice(self) -> str | None:
        """Return the room to open at startup: the first with unread messages, otherwise the first."""
        ranked = sorted(self.listed(), key=lambda room: (room.archived, not room.missed))
        return ranked[0].name if ranked else None

    # Applying chat events from the cluster.

    def apply_event(self, event: Event) -> None:
        """Apply a chat event. Idempotent."""
        fields = event.fields
        if event.type == "chat.created":
            self.rooms.setdefault(fields["room"], Room(fields["room"], read=0))
        room = self.rooms.get(fields["room"])
        if room is None:
            return
        match event.type:
            case "chat.posted":
                room.last = max(room.last, fields["sequence"])
                if fields.get("message") and room is self.room and self.misses_newer:
                    self.append([msgspec.convert(fields["message"], Message)], room.last)
            case "chat.edited" | "chat.redacted":
                self._invalidate(room, fields["sequence"])
                self.has_stale_mentions = True
            case "chat.marked" if fields["reader"] == self.user:
                room.read = fields["sequence"]
                self.has_stale_mentions |= bool(room.edited)
                if not room.read:  # The marker was removed.
                    room.seen = 0
            case "chat.archived" | "chat.reopened":
                room.archived = event.type == "chat.archived"
            case "chat.trimmed":
                self._trim(room, fields["first"])
                self.has_stale_mentions |= bool(room.edited)
            case _:
                pass

    def _invalidate(self, room: Room, sequence: int) -> None:
        """Mark a cached message as stale, so that it is fetched again."""
        if self.window is not None and self.window.room == room.name and self.window.message(sequence):
            self.stale.add(sequence)

    def _trim(self, room: Room, first: int) -> None:
        """Drop the cached messages before `first`, which the room no longer retains."""
        room.first = max(room.first, first)
        window = self.window
        if window is not None and window.room == room.name and window.low < first:
            del window.messages[: first - window.low]
            window.low = first
            window.high = max(window.high, first - 1)

    # The window: the contiguous range of the open room's messages that is loaded.

    def show(self, room: str, messages: Sequence[Message], first: int, last: int) -> None:
        """Replace the loaded messages with `messages` of `room`, which retains `first` to `last`."""
        known = self.rooms.setdefault(room, Room(room))
        known.first = first
        known.last = max(known.last, last)
        low = messages[0].sequence if messages else last + 1
        high = messages[-1].sequence if messages else last
        self.window = Window(room, list(messages), low, high, follows=high >= last)
        if known.unread:
            self.window.unread_from = known.first_unread
        self.stale.clear()
        self.at_bottom = self.window.follows
        self._remove_delivered()

    def append(self, messages: Sequence[Message], last: int) -> None:
        """Append to the loaded messages; ignore `messages` if they would leave a gap or overlap."""
        window = self.window
        if window is None or not messages or messages[0].sequence != window.high + 1:
            return
        window.messages += messages
        window.high = messages[-1].sequence
        self._learn_last(last)
        window.follows = window.follows or window.high >= last
        surplus = len(window.messages) - MAX_CACHED
        if surplus > 0 and self.at_bottom:
            del window.messages[:surplus]
            window.low += surplus
        elif surplus > 0:
            window.follows = False
        self._remove_delivered()

    def prepend(self, messages: Sequence[Message]) -> None:
        """Prepend to the loaded messages; ignore `messages` unless they directly precede them."""
        window = self.window
        if window is None or not messages or messages[-1].sequence != window.low - 1:
            return
        window.messages[:0] = messages
        window.low = messages[0].sequence
        if len(window.messages) > MAX_CACHED:
            del window.messages[MAX_CACHED:]
            window.high = window.messages[-1].sequence
            window.follows = False

    def replace(self, message: Message) -> None:
        """Update the cached copy of a message, whether it is loaded or only quoted by a reply."""
        window = self.window
        if window is None:
            return
        self.stale.discard(message.sequence)
        if window.low <= message.sequence <= window.high:
            window.messages[message.sequence - window.low] = message
            self._remove_delivered()
        else:
            window.quoted[message.sequence] = message

    def mark_deleted(self, sequence: int) -> None:
        """Record that a requested message is no longer retained."""
        self.stale.discard(sequence)
        if self.window is not None:
            self.window.quoted[sequence] = None

    @property
    def misses_newer(self) -> bool:
        """Whether the view tracks the end of the room, but has not loaded its newest messages."""
        room = self.room
        return bool(self.window and room and self.window.follows and self.window.high < room.last)

    @property
    def has_older(self) -> bool:
        return bool(self.window and self.room and self.window.low > self.room.first)

    @property
    def has_newer(self) -> bool:
        return bool(self.window and self.room and self.window.high < self.room.last)

    def unknown_quotes(self) -> list[int]:
        """Return the sequence numbers of messages that loaded replies quote, but that are not fetched yet."""
        if self.window is None:
            return []
        quoted = {message.reply_to for message in self.window.messages if message.reply_to is not None}
        held = range(self.window.low, self.window.high + 1)
        return sorted(each for each in quoted if each not in held and each not in self.window.quoted)

    def note_shown(self, first: int, last: int) -> None:
        """Count the displayed messages as seen, unless a marker would also cover unread ones before them."""
        room = self.room
        if room is not None and self.looking and first <= room.first_unread:
            room.seen = max(room.seen, last)

    def to_mark(self) -> int | None:
        """Return the new read marker for the open room, or None if it should not advance."""
        room = self.room
        return room.seen if room and room.read is not None and room.seen > room.read else None

    # Outgoing messages.

    def write(self, text: str, *, reply_to: int | None = None, edits: int | None = None) -> Outgoing:
        """Queue a message or an edit for the open room."""
        assert self.window is not None
        after = max(self.window.high, self.rooms[self.window.room].last)
        outgoing = Outgoing(
            -next(self._numbers), self.window.room, text, reply_to=reply_to, edits=edits, after=after
        )
        self.outgoing.append(outgoing)
        self.window.unread_from = None
        return outgoing

    def mark_sent(self, outgoing: Outgoing, sequence: int) -> None:
        """Record that the cluster acknowledged an outgoing message with this sequence number."""
        outgoing.state = "sent"
        outgoing.sequence = sequence
        self._own.add((outgoing.room, sequence))
        if outgoing.edits is not None:
            self._remove(outgoing)
        elif self.window is not None and self.window.room == outgoing.room:
            self._learn_last(sequence)
            self._remove_delivered()
        else:
            self._remove(outgoing)

    def mark_failed(self, outgoing: Outgoing, reason: str) -> None:
        """Mark a message as failed. An identical message in the history must then be another client's."""
        outgoing.state = "failed"
        outgoing.reason = reason
        outgoing.sequence = None
        if outgoing not in self.outgoing:
            self.outgoing.append(outgoing)

    def mark_unknown(self, outgoing: Outgoing, reason: str) -> None:
        """Record that the outcome of sending a message is unknown."""
        outgoing.state = "unknown"
        outgoing.reason = reason
        self._remove_delivered()

    def drop(self, outgoing: Outgoing) -> None:
        """Discard an outgoing message."""
        self._remove(outgoing)

    def next_to_send(self) -> Outgoing | None:
        """Return the oldest waiting message. Messages are sent one at a time to preserve their order."""
        return next((each for each in self.outgoing if each.state == "waiting"), None)

    def outgoing_here(self) -> list[Outgoing]:
        """Return this user's pending messages for the open room, to display below the history."""
        window = self.window
        return [each for each in self.outgoing if window and window.follows and each.room == window.room]

    def outgoing_of(self, key: int) -> Outgoing | None:
        return next((each for each in self.outgoing if each.key == key), None)

    # Presence: which other users are active in the room.

    def typing(self) -> list[str]:
        """Return the names of the other users who are typing in the open room."""
        return [each.name for each in self.people if each.state == TYPING and each.name != self.user]

    # Keeping the room's last sequence number and the pending messages up to date.

    def _learn_last(self, last: int) -> None:
        """Raise the open room's last sequence number to `last`."""
        if self.room is not None:
            self.room.last = max(self.room.last, last)

    def _remove_delivered(self) -> None:
        """Remove this user's pending messages that now appear in the loaded history."""
        window = self.window
        if window is None:
            return
        for outgoing in [each for each in self.outgoing if each.room == window.room]:
            if outgoing.state in {"sending", "unknown"}:
                outgoing.sequence = self._find_match(outgoing, window)
            if outgoing.sequence is not None and (outgoing.sequence <= window.high or not window.follows):
                self._remove(outgoing)

    def _find_match(self, outgoing: Outgoing, window: Window) -> int | None:
        """Return the sequence number of the delivered copy of `outgoing`; None if it is not loaded."""
        for message in window.messages:
            if message.sender != self.user or message.text != outgoing.text:
                continue
            if outgoing.edits == message.sequence:
                return message.sequence
            is_new = message.sequence > outgoing.after and (window.room, message.sequence) not in self._own
            if outgoing.edits is None and is_new and message.reply_to == outgoing.reply_to:
                self._own.add((window.room, message.sequence))
                return message.sequence
        return None

    def _remove(self, outgoing: Outgoing) -> None:
        if outgoing in self.outgoing:
            self.outgoing.remove(outgoing)
