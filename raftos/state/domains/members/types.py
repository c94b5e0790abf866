"""The members of the cluster, with their addresses and liveness.

A newcomer is announced by the member that lets it in, and registers itself whenever it starts: its id is
minted once and stays, its addresses and version are attributes that may change, its name is unique. Whether
it is up is agreed through the log: the leader proposes `members.mark` when it has not heard from a member
for long enough, or hears from it again. Who votes and who leads is not kept here; consensus knows.

| state   | announce   | register   | mark down   | mark alive  | forget  |
|---------|------------|------------|-------------|-------------|---------|
| -       | joining    | alive      | `not_found` | `not_found` | removed |
| joining | joining    | alive      | `conflict`  | `conflict`  | removed |
| alive   | alive      | alive      | down        | `conflict`  | removed |
| down    | down       | alive      | `conflict`  | alive       | removed |
| removed | `conflict` | `conflict` | `not_found` | `not_found` | removed |

`removed` is the end of an id: its row goes to a table of its own, so that the name is free again and a
registration that was under way is refused. The latest thousand are kept.

It also says which feature level (`raftos/levels.py`) its version has. The first that registers decides at
which level the cluster begins, so that nobody waits for what a new one has anyway. Below the enabled level
nobody may register.

At most a thousand members are known at a time, those counted that were announced and never joined: one more
is refused as `limit_reached`.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.errors import InvalidInput, TooLarge
from raftos.levels import FIRST_LEVEL
from raftos.state.command import MAX_ROWS, Answers, Command, Event, Query, described
from raftos.state.compat.messages import reworded
from raftos.state.limits import check_number

MAX_TEXT_CHARACTERS = 256
MAX_REMOVED = 1_000
"""So many removed members are remembered, the latest ones; consensus remembers as many."""
MAX_MEMBERS = MAX_ROWS
"""So many may be known at a time; a cluster has fewer, and the rest is names of some that never joined."""

Marking = Literal["alive", "down"]
State = Literal["joining", "alive", "down"]
Id = Annotated[
    str, described("The generated id, which never changes.", minLength=1, maxLength=MAX_TEXT_CHARACTERS)
]
Name = Annotated[
    str, described("The display name; unique in the cluster.", minLength=1, maxLength=MAX_TEXT_CHARACTERS)
]


Endpoint = Annotated[str, described("The URL of its API.", maxLength=MAX_TEXT_CHARACTERS)]
PeerAddress = Annotated[str, described("host:port that its peers dial.", maxLength=MAX_TEXT_CHARACTERS)]


def _check_text(what: str, text: str, least: int = 0) -> None:
    if not least <= len(text) <= MAX_TEXT_CHARACTERS:
        sentence = f"{what} has {len(text)} characters; it has to have {least} to {MAX_TEXT_CHARACTERS}"
        raise TooLarge(sentence) if len(text) > MAX_TEXT_CHARACTERS else InvalidInput(sentence)
    # Visible ASCII only, so that a name looks like itself in every table and URL.
    if not (text.isascii() and text.isprintable()) or " " in text:
        raise InvalidInput(
            reworded(
                "member_text", "{what} may contain only printable ASCII characters, without spaces", what=what
            )
        )


def _check_whereabouts(command: Announce | Register) -> None:
    _check_text("id", command.id, 1)
    _check_text("name", command.name, 1)
    _check_text("endpoint", command.endpoint)
    _check_text("peer_address", command.peer_address)


# Commands


class Announce(Command, frozen=True, tag="members.announce"):
    """Record the name and address of a joining member; it counts as alive once it registers itself.

    The admitting member proposes it. Rejected with `conflict` when another member has the name, or when the
    id was removed, and with `limit_reached` when too many members are known already.
    """

    internal: ClassVar[bool] = True

    id: Id
    name: Name
    endpoint: Endpoint
    peer_address: PeerAddress

    def validate(self) -> None:
        _check_whereabouts(self)


class Register(Command, frozen=True, tag="members.register"):
    """Register a member's name and address, and mark it alive.

    Members do it themselves when they start. Rejected with `conflict` when another member has the name, when
    the id was removed, or when the version is too old for what the cluster has enabled, and with
    `limit_reached` when it is new and too many members are known already.
    """

    internal: ClassVar[bool] = True

    id: Id
    name: Name
    endpoint: Endpoint
    peer_address: PeerAddress
    version: Annotated[str, described("The version of raftos it runs.", maxLength=MAX_TEXT_CHARACTERS)]
    level: Annotated[int, described("The feature level of that version.", minimum=FIRST_LEVEL)] = FIRST_LEVEL

    def validate(self) -> None:
        _check_whereabouts(self)
        _check_text("version", self.version)
        check_number("level", self.level, FIRST_LEVEL)


class Mark(Command, frozen=True, tag="members.mark"):
    """Record that a member went down or came back.

    The leader proposes it. Rejected with `conflict` when the member is not in `expect_state` any more.
    """

    internal: ClassVar[bool] = True

    id: Id
    state: Annotated[Marking, described("The new state.")]
    expect_state: Annotated[Marking, described("The observed state, which must differ from the new one.")]

    def validate(self) -> None:
        _check_text("id", self.id, 1)
        if self.state == self.expect_state:
            raise InvalidInput("state and expect_state are the same; a mark changes the state")


class Forget(Command, frozen=True, tag="members.forget"):
    """Delete the record of a removed member. Its name can be reused, but not its id.

    The cluster does this automatically. To remove a member, use `POST /v1/cluster/remove`.
    """

    internal: ClassVar[bool] = True

    id: Id

    def validate(self) -> None:
        _check_text("id", self.id, 1)


# Queries


class List(Query, frozen=True, tag="members.list"):
    """All members, by name."""


class Get(Query, frozen=True, tag="members.get"):
    """One member, by its id or by its name. `not_found` when there is none."""

    point: ClassVar[bool] = True

    id: Annotated[str | None, described("Its id; give this or `name`.")] = None
    name: Annotated[str | None, described("Its name; give this or `id`.")] = None

    def validate(self) -> None:
        if (self.id is None) == (self.name is None):
            raise InvalidInput("give either id or name")
        _check_text("id" if self.name is None else "name", self.id or self.name or "", 1)


class ListRemoved(Query, frozen=True, tag="members.removed"):
    """The members that were removed, the latest first; at most the last thousand."""


# Answers and events


class Member(msgspec.Struct, frozen=True):
    """One member as the cluster knows it. `since_ms` is when it entered its state."""

    id: str
    name: str
    endpoint: str
    peer_address: str
    version: str
    state: State
    since_ms: int
    level: int = 1


class Members(msgspec.Struct, frozen=True):
    items: list[Member]


class Marked(msgspec.Struct, frozen=True):
    """A member and the state it has now."""

    id: str
    state: Marking
    revision: int


class RemovedMember(msgspec.Struct, frozen=True):
    """A member that was removed: the name it had, empty where none was known, and when."""

    id: str
    name: str
    removed_ms: int


class RemovedMembers(msgspec.Struct, frozen=True):
    items: list[RemovedMember]


class MemberAnnounced(Event, frozen=True, tag="members.announced"):
    """A member is about to join."""

    id: str
    name: str


class MemberRegistered(Event, frozen=True, tag="members.registered"):
    """A member registered its name and address."""

    id: str
    name: str


class MemberMarked(Event, frozen=True, tag="members.marked"):
    """A member went down or came back."""

    id: str
    state: Marking


class MemberRemoved(Event, frozen=True, tag="members.removed"):
    """A member was removed from the cluster."""

    id: str
    name: str


ANSWERS: Answers = {
    Announce: Member,
    Register: Member,
    Mark: Marked,
    Forget: RemovedMember,
    List: Members,
    Get: Member,
    ListRemoved: RemovedMembers,
}
"""The answer to each command and query."""
