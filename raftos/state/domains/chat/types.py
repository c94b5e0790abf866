"""Chat rooms, with messages in the same order on all members.

A room numbers its messages from 1, in commit order and without gaps: a rejected post takes no number. Only
the sender may edit or redact a message, and neither changes its number. A text is 1 to 65 536 bytes of UTF-8,
in which tabs and line feeds are the only control characters. It needs at least one visible character, meaning
one that is not in `BLANKS`.

| a room that | create     | post         | edit        | redact, mark | archive     | time passes          |
|-------------|------------|--------------|-------------|--------------|-------------|----------------------|
| is missing  | is open    | `not_found`  | `not_found` | `not_found`  | `not_found` | -                    |
| is open     | `conflict` | next message | new text    | yes          | is archived | leader's `chat.trim` |
| is archived | `conflict` | `conflict`   | `conflict`  | yes          | `conflict`  | leader's `chat.trim` |

| a message that | edit, by its sender | redact, by its sender | by another | retention  |
|----------------|---------------------|-----------------------|------------|------------|
| exists         | has a new text      | is redacted           | `denied`   | is deleted |
| is redacted    | `conflict`          | stays redacted        | `denied`   | is deleted |
| is deleted     | `not_found`         | `not_found`           | `not_found`| -          |

Retention deletes messages beyond the newest `keep_messages` or older than `keep_ms`. It deletes the oldest
first, so a room always holds the sequences `first` to `last`. The leader proposes `chat.trim`, which checks
the room's retention again when it is applied.

Deleting a room frees its name immediately. Its messages are then invisible, and the leader's `chat.sweep`
removes them in batches.

Messages are keyed by the revision of their post, which orders them across rooms; an index finds them by room
and sequence. A post does not update the search index, which each member builds for itself
(`indexing.py`, docs/decisions/state.md).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, ClassVar

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import (
    EDIT_CONDITIONS_SINCE,
    EDITED_MENTIONS_SINCE,
    MENTIONS_SINCE,
    POLICIES_SINCE,
    POST_MANY_SINCE,
    REOPEN_SINCE,
    ROOM_CHANGES_SINCE,
)
from raftos.state import features
from raftos.state.command import MAX_ROWS, Answers, Command, Event, Query, described
from raftos.state.compat.messages import reworded
from raftos.state.limits import MAX_INTEGER, check_count, check_name, check_number, check_text
from raftos.state.search_query import MAX_SEARCH_BYTES, check_search

MAX_NAME_BYTES = 128
MAX_TEXT_BYTES = 64 * 1024
_BLANK_RANGES = (
    *((0x09, 0x0A), (0x20, 0x20), (0xA0, 0xA0), (0x1680, 0x1680), (0x2000, 0x200F)),
    *((0x2028, 0x202F), (0x205F, 0x206F), (0x3000, 0x3000), (0xFEFF, 0xFEFF)),
)
BLANKS = "".join(chr(each) for first, last in _BLANK_RANGES for each in range(first, last + 1))
"""Whitespace and invisible formatting characters; a message with nothing else is rejected.

They are listed explicitly because Python's idea of whitespace depends on its Unicode version.
"""
MAX_KEEP_MESSAGES = 1_000_000_000
MAX_KEEP_MS = 10 * 365 * 24 * 3_600_000
ROOMS = "chat.rooms"
"""The name of the counter of chat rooms, and of its quota."""
MAX_ROOMS = 10_000
MAX_READERS = MAX_ROWS
MAX_POSTS = 250
MAX_POSTS_BYTES = 4 * MAX_TEXT_BYTES
"""The messages of one `chat.post_many`. Each writes two rows, and other writes wait behind the command."""
MAX_FOUND = 100
MAX_PAGE_BYTES = 4 * 1024 * 1024
"""A page of chat messages ends early once the message texts add up to this many bytes."""
MAX_TRIM = 500
"""The maximum number of messages that one `chat.trim` deletes; it also stops at `STEP_BYTES` of text."""
MAX_TRIMS = 50

_NAME = f"1 to {MAX_NAME_BYTES} bytes of UTF-8, no control characters."
_KEEP_MESSAGES = {"minimum": 1, "maximum": MAX_KEEP_MESSAGES}
_KEEP_MS = {"minimum": 1, "maximum": MAX_KEEP_MS}
_NAME_LIMITS = {"minLength": 1, "maxLength": MAX_NAME_BYTES}
Room = Annotated[str, described(f"The room: {_NAME}", **_NAME_LIMITS)]
Sender = Annotated[str, described(f"The sender: {_NAME}", **_NAME_LIMITS)]
Login = Annotated[
    str | msgspec.UnsetType,
    described("The caller's verified name. The member sets it and ignores any given value."),
    features.since(POLICIES_SINCE),
]
Sequence = Annotated[int, described("The number of the message in its room.", minimum=1)]
_TEXT = (
    f"The text: 1 to {MAX_TEXT_BYTES} bytes of UTF-8, one visible character at least; of control characters, "
    "tab and line feed only."
)
Text = Annotated[str, described(_TEXT, minLength=1, maxLength=MAX_TEXT_BYTES)]
KeepMessages = Annotated[int | None, described("Retain only the newest N messages.", **_KEEP_MESSAGES)]
KeepMs = Annotated[
    int | None, described("The maximum age of retained messages, in milliseconds.", **_KEEP_MS)
]
Limit = Annotated[int, described("The maximum number of results.", minimum=1, maximum=MAX_ROWS)]


_NUMBERS: dict[str, tuple[int, int]] = {
    "keep_messages": (1, MAX_KEEP_MESSAGES),
    "keep_ms": (1, MAX_KEEP_MS),
    "last": (1, MAX_ROWS),
    "limit": (1, MAX_ROWS),
    "since": (0, MAX_INTEGER),
    "since_ms": (0, MAX_INTEGER),
    "after": (0, MAX_INTEGER),
    "number": (1, MAX_INTEGER),
    **dict.fromkeys(("sequence", "before", "before_sequence", "through"), (1, MAX_INTEGER)),
}


def _check_text(text: str) -> None:
    # Fast path: for ASCII text, `isprintable` and `isspace` behave the same in every Python version.
    if text.isascii() and text.isprintable() and not text.isspace() and 0 < len(text) <= MAX_TEXT_BYTES:
        return
    if not text.strip(BLANKS):
        raise InvalidInput(
            reworded("blank_message", "the message is blank; it needs at least one visible character")
        )
    check_text("text", text, MAX_TEXT_BYTES, layout=True)


def _check_fields(request: Command | Query) -> None:
    """Validate each field against the standard limit for its name: as a number, a message text or a name.

    Requests with other limits define their own `validate`.
    """
    for name in request.__struct_fields__:
        value = getattr(request, name)
        if value is None or value is msgspec.UNSET:
            continue
        if name in _NUMBERS:
            check_number(name, value, *_NUMBERS[name])
        elif name in {"text", "expect"}:
            _check_text(value)
        else:
            check_name(name, value, MAX_NAME_BYTES)


# Commands that change chat rooms, messages and read markers


class Create(Command, frozen=True, tag="chat.create"):
    """Create a room. Rejected with `conflict` when there is one of this name, archived or not."""

    room: Room
    keep_messages: KeepMessages = None
    keep_ms: KeepMs = None

    validate = _check_fields


class Archive(Command, frozen=True, tag="chat.archive"):
    """Archive a room, making it read-only until an operator reopens it.

    Rejected with `not_found` when there is no such room, `conflict` when it is archived already.
    """

    room: Room

    validate = _check_fields


class Reopen(Command, frozen=True, tag="chat.reopen"):
    """Reopen an archived room. `not_found` when there is no such room, `conflict` when it is open."""

    since: ClassVar[int] = REOPEN_SINCE

    room: Room

    validate = _check_fields


class SetRetention(Command, frozen=True, tag="chat.retain"):
    """Replace both retention limits of a room; a missing one is removed. `not_found` without such a room."""

    since: ClassVar[int] = ROOM_CHANGES_SINCE

    room: Room
    keep_messages: KeepMessages = None
    keep_ms: KeepMs = None

    validate = _check_fields


class Delete(Command, frozen=True, tag="chat.delete"):
    """Delete a room with its messages and read markers. `not_found` when there is no such room."""

    since: ClassVar[int] = ROOM_CHANGES_SINCE

    room: Room

    validate = _check_fields


class Post(Command, frozen=True, tag="chat.post"):
    """Post a message to a room; it gets the room's next sequence number.

    Rejected with `not_found` if the room or the message `reply_to` is missing, `conflict` if it is archived.
    """

    room: Room
    sender: Sender
    text: Text
    reply_to: Annotated[int | None, described("The sequence of the message it replies to.", minimum=1)] = None
    login: Login = msgspec.UNSET

    def validate(self) -> None:
        check_name("room", self.room, MAX_NAME_BYTES)
        check_name("sender", self.sender, MAX_NAME_BYTES)
        _check_text(self.text)
        if self.reply_to is not None:
            check_number("reply_to", self.reply_to, 1)


class PostMany(Command, frozen=True, tag="chat.post_many"):
    """Post messages atomically, with consecutive numbers. Returns the last; rejected as `chat.post` is."""

    since: ClassVar[int] = POST_MANY_SINCE

    room: Room
    sender: Sender
    texts: Annotated[tuple[Text, ...], described("The texts, in order.", minItems=1, maxItems=MAX_POSTS)]
    reply_to: Annotated[int | None, described("The sequence of the message they reply to.", minimum=1)] = None
    login: Login = msgspec.UNSET

    def posts(self) -> Iterator[Post]:
        return (Post(self.room, self.sender, text, self.reply_to, self.login) for text in self.texts)

    def validate(self) -> None:
        check_count("texts", len(self.texts), 1, MAX_POSTS)
        for post in self.posts():
            post.validate()
        check_number("size of all texts", sum(len(text.encode()) for text in self.texts), 1, MAX_POSTS_BYTES)


class Edit(Command, frozen=True, tag="chat.edit"):
    """Edit a message's text; its sequence number and time are unchanged.

    Rejected with `not_found` when the message does not exist, `denied` when another user sent it, `conflict`
    when it is redacted, its room is archived or `expect` does not hold.
    """

    room: Room
    sequence: Sequence
    text: Text
    sender: Sender
    login: Login = msgspec.UNSET
    expect: Annotated[
        str | msgspec.UnsetType,
        described("Only if the message now has this text."),
        features.since(EDIT_CONDITIONS_SINCE),
    ] = msgspec.UNSET

    validate = _check_fields


class Redact(Command, frozen=True, tag="chat.redact"):
    """Permanently erase a message's text; its sequence number, sender and time remain.

    Rejected with `not_found` when the message does not exist, `denied` when another user sent it.
    """

    room: Room
    sequence: Sequence
    sender: Sender

    validate = _check_fields


class Mark(Command, frozen=True, tag="chat.mark"):
    """Set a read marker. A marker only moves forward; 0 removes it.

    Rejected with `not_found` if the room or message is missing, `limit_reached` beyond 1 000 readers of a
    room.
    """

    room: Room
    reader: Annotated[str, described(f"The reader: {_NAME}", **_NAME_LIMITS)]
    sequence: Annotated[int, described("The last message read; 0 removes the marker.", minimum=0)]
    revision: Annotated[
        int | msgspec.UnsetType,
        described(
            "From `chat.unread`, before the messages were read. Mentions that were edited in up to it are "
            "marked, and later ones stay unread.",
            minimum=1,
        ),
        features.since(EDITED_MENTIONS_SINCE),
    ] = msgspec.UNSET

    def validate(self) -> None:
        check_name("room", self.room, MAX_NAME_BYTES)
        check_name("reader", self.reader, MAX_NAME_BYTES)
        check_number("sequence", self.sequence, 0)
        if self.revision is not msgspec.UNSET:
            check_number("revision", self.revision, 1)


class Trim(Command, frozen=True, tag="chat.trim"):
    """Delete up to 500 of a room's oldest messages, according to its retention policy.

    The leader proposes it. Rejected with `conflict` if nothing is old enough.
    """

    internal: ClassVar[bool] = True

    room: Room
    before_sequence: Annotated[int, described("The first message to retain.", minimum=1)]

    validate = _check_fields


class Sweep(Command, frozen=True, tag="chat.sweep"):
    """Remove up to 500 messages of a deleted room. The leader proposes it; `conflict` if none is left."""

    internal: ClassVar[bool] = True
    since: ClassVar[int] = ROOM_CHANGES_SINCE

    number: Annotated[int, described("The internal number that the room had.", minimum=1)]

    validate = _check_fields


class Index(Command, frozen=True, tag="chat.index"):
    """Add up to 500 messages to the search index that the state holds below feature level 13.

    The leader proposes it. Rejected with `conflict` if the index is not at `after`, or there is nothing to
    add.
    """

    internal: ClassVar[bool] = True

    after: Annotated[int, described("The revision up to which messages are indexed.", minimum=0)]
    through: Annotated[int, described("The revision of the last message to add.", minimum=1)]

    validate = _check_fields


# Queries that read chat rooms, messages and read markers


class Rooms(Query, frozen=True, tag="chat.rooms"):
    """The rooms by name, a page at a time."""

    limit: Limit = 100
    cursor: Annotated[str | None, described("The `cursor` of the previous page, for the next one.")] = None

    validate = _check_fields


class History(Query, frozen=True, tag="chat.history"):
    """List the messages of a room that match all filters, in order, from the start or the end.

    `not_found` when there is no such room.
    """

    listing: ClassVar[bool] = True

    room: Room
    since: Annotated[int, described("Only messages with a greater sequence.", minimum=0)] = 0
    before: Annotated[int | None, described("Only messages with a smaller sequence.", minimum=1)] = None
    since_ms: Annotated[int | None, described("Only messages from this time on (Unix, ms).", minimum=0)] = (
        None
    )
    last: Annotated[int | None, described("Only the newest N messages.", minimum=1, maximum=MAX_ROWS)] = None
    limit: Limit = 100

    validate = _check_fields


class Markers(Query, frozen=True, tag="chat.markers"):
    """List the read markers of a room. `not_found` when there is no such room."""

    room: Room

    validate = _check_fields


class Search(Query, frozen=True, tag="chat.search"):
    """Search messages, newest first.

    `invalid` when the text cannot be parsed, `not_found` when there is no such room. `not_ready` while the
    member builds its search index, if the chat is too large to search without it.
    """

    searching: ClassVar[bool] = True

    text: Annotated[
        str,
        described('Required words, "phrases" and prefix*; -word excludes.', maxLength=MAX_SEARCH_BYTES),
    ]
    room: Annotated[str | None, described("Only in this room.")] = None
    limit: Annotated[int, described("The maximum number of results.", minimum=1, maximum=MAX_FOUND)] = 20
    cursor: Annotated[
        int | msgspec.UnsetType, described("The `cursor` of the previous page, for older results.", minimum=1)
    ] = msgspec.UNSET
    sender: Annotated[str | msgspec.UnsetType, described("Only messages from this sender.")] = msgspec.UNSET
    since_ms: Annotated[
        int | msgspec.UnsetType, described("Only messages from this time on (Unix, ms).", minimum=0)
    ] = msgspec.UNSET
    until_ms: Annotated[
        int | msgspec.UnsetType, described("Only messages before this time (Unix, ms).", minimum=0)
    ] = msgspec.UNSET

    def validate(self) -> None:
        if self.sender is not msgspec.UNSET:
            check_name("sender", self.sender, MAX_NAME_BYTES)
        check_number("since_ms", self.since_ms or 0, 0)
        check_number("until_ms", self.until_ms or 0, 0)
        if self.cursor is not msgspec.UNSET:
            check_number("cursor", self.cursor, 1)
        check_search(self.text)
        check_number("limit", self.limit, 1, MAX_FOUND)
        if self.room is not None:
            check_name("room", self.room, MAX_NAME_BYTES)


class Unread(Query, frozen=True, tag="chat.unread"):
    """Count a reader's unread messages and mentions, for each room that has any."""

    min_level: ClassVar[int] = MENTIONS_SINCE

    reader: Annotated[str, described(f"The reader: {_NAME}", **_NAME_LIMITS)]

    validate = _check_fields


class Mentions(Query, frozen=True, tag="chat.mentions"):
    """List the messages of a room in which another sender writes `@name`, oldest first.

    A page's `cursor` is the `since` of the next. `not_found` when there is no such room.
    """

    min_level: ClassVar[int] = MENTIONS_SINCE

    room: Room
    name: Annotated[str, described(f"The mentioned name: {_NAME}", **_NAME_LIMITS)]
    since: Annotated[int, described("Only messages with a greater sequence.", minimum=0)] = 0
    limit: Limit = 100

    validate = _check_fields


# Response types of the chat commands and queries


class RoomChanged(msgspec.Struct, frozen=True):
    """A room that was created, changed or deleted."""

    room: str
    revision: int


class Posted(msgspec.Struct, frozen=True, gc=False):
    """A message that was posted, edited or redacted."""

    room: str
    sequence: int
    revision: int


class Marker(msgspec.Struct, frozen=True):
    """A read marker, and the number of retained unread messages."""

    reader: str
    sequence: int
    unread: int


class Marked(msgspec.Struct, frozen=True):
    """A read marker's new position; 0 if the reader has no marker."""

    room: str
    reader: str
    sequence: int


class Trimmed(msgspec.Struct, frozen=True):
    """How many messages were deleted, and the oldest that is still kept."""

    room: str
    trimmed: int
    first: int


class Swept(msgspec.Struct, frozen=True):
    """How many messages of a deleted room were removed."""

    removed: int


class Indexed(msgspec.Struct, frozen=True):
    """The revision up to which all messages are now in the full-text index."""

    indexed: int


class RoomInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """A room. It holds the sequences `first` to `last`, and is empty if `first` is greater than `last`."""

    room: str
    first: int
    last: int
    archived: bool
    keep_messages: int | None = None
    keep_ms: int | None = None
    last_posted: str | None = None


class RoomUnread(msgspec.Struct, frozen=True):
    """A room's messages after the sequence `read`, without redacted ones, and how many mention the reader.

    Both counts include `edited`: the messages up to `read` into which a mention was edited after they were
    read. `revision` is for `chat.mark`, and is 0 below feature level 14.
    """

    room: str
    read: int
    unread: int
    mentions: int
    edited: tuple[int, ...] = ()
    revision: int = 0


class UnreadRooms(msgspec.Struct, frozen=True):
    items: list[RoomUnread]


class RoomPage(msgspec.Struct, frozen=True):
    """A page of rooms; `cursor` fetches the next page, and is None on the last."""

    items: list[RoomInfo]
    cursor: str | None


class Message(msgspec.Struct, frozen=True, omit_defaults=True):
    """A message; times are RFC 3339, UTC. The text is empty where it is `redacted`."""

    sequence: int
    sender: str
    text: str
    sent_at: str
    reply_to: int | None = None
    edited_at: str | None = None
    redacted: bool = False
    login: Annotated[
        str | None, described("The verified login that wrote the text; absent in older messages.")
    ] = None

    @property
    def attribution(self) -> str:
        """The suffix to show after the sender: ` (via LOGIN)`, ` (unverified)`, or none if both match."""
        if self.login is None:
            return " (unverified)"
        return "" if self.login == self.sender else f" (via {self.login})"


class Messages(msgspec.Struct, frozen=True, omit_defaults=True):
    """A page of a room's messages, and the room's range of sequence numbers.

    `more` is true if further messages match: after the last item or, if the newest were requested, before the
    first.
    """

    room: str
    items: list[Message]
    more: bool
    first: int
    last: int
    created_revision: Annotated[
        int, described("Distinguishes rooms of the same name; absent for rooms that an old version created.")
    ] = 0


class Found(Message, frozen=True, omit_defaults=True, kw_only=True):
    """A message that was found, and its room."""

    room: str


class FoundPage(msgspec.Struct, frozen=True, omit_defaults=True):
    """Search results, newest first. If there are older ones, `more` is true and `cursor` fetches them."""

    items: list[Found]
    more: bool
    cursor: int | None = None

    def __iter__(self) -> Iterator[Found]:
        return iter(self.items)


class Readers(msgspec.Struct, frozen=True):
    """A room's read markers, by reader, and its newest message."""

    room: str
    items: list[Marker]
    last: int


# Events that watchers receive when a chat room, message or read marker changes


class RoomCreated(Event, frozen=True, tag="chat.created"):
    """A room was created."""

    room: Annotated[str, described("The room.")]


class RoomArchived(Event, frozen=True, tag="chat.archived"):
    """A room was archived."""

    room: Annotated[str, described("The room.")]


class RoomReopened(Event, frozen=True, tag="chat.reopened"):
    """An archived room was reopened."""

    room: Annotated[str, described("The room.")]


class RetentionChanged(Event, frozen=True, tag="chat.changed"):
    """A room's retention was changed."""

    room: Annotated[str, described("The room.")]


class RoomDeleted(Event, frozen=True, tag="chat.deleted"):
    """A room was deleted."""

    room: Annotated[str, described("The room.")]


class MessagePosted(Event, frozen=True, tag="chat.posted"):
    """A message was posted."""

    room: Annotated[str, described("The room.")]
    sequence: Annotated[int, described("The message's sequence number.")]
    sender: Annotated[str, described("The sender's name.")]


class MessageEdited(Event, frozen=True, tag="chat.edited"):
    """A message was edited."""

    room: Annotated[str, described("The room.")]
    sequence: Annotated[int, described("The message's sequence number.")]


class MessageRedacted(Event, frozen=True, tag="chat.redacted"):
    """A message was redacted."""

    room: Annotated[str, described("The room.")]
    sequence: Annotated[int, described("The message's sequence number.")]


class MarkerMoved(Event, frozen=True, tag="chat.marked"):
    """A read marker moved."""

    room: Annotated[str, described("The room.")]
    reader: Annotated[str, described("The reader's name.")]
    sequence: Annotated[int, described("The message's sequence number.")]


class RoomTrimmed(Event, frozen=True, tag="chat.trimmed"):
    """Retention deleted a room's messages before the sequence number `first`."""

    room: Annotated[str, described("The room.")]
    first: Annotated[int, described("The oldest remaining sequence number.")]


ANSWERS: Answers = {
    Create: RoomChanged,
    Archive: RoomChanged,
    Reopen: RoomChanged,
    SetRetention: RoomChanged,
    Delete: RoomChanged,
    Sweep: Swept,
    Post: Posted,
    PostMany: Posted,
    Edit: Posted,
    Redact: Posted,
    Mark: Marked,
    Trim: Trimmed,
    Index: Indexed,
    Rooms: RoomPage,
    History: Messages,
    Markers: Readers,
    Search: FoundPage,
    Unread: UnreadRooms,
    Mentions: FoundPage,
}
"""The response type of each command and query."""
