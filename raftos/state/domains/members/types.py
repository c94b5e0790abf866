"""The members of the cluster, with their addresses and liveness.

A joining member is announced by the member that admits it, and registers itself at every start. Its id never
changes, its addresses and version may change, and its name is unique. Liveness is committed through the log:
the leader proposes `members.mark` when a member has been unresponsive for long enough, or responds again.
Voters and the leader are tracked by consensus, not here.

| state   | announce   | register   | mark down   | mark alive  | forget  |
|---------|------------|------------|-------------|-------------|---------|
| -       | joining    | alive      | `not_found` | `not_found` | removed |
| joining | joining    | alive      | `conflict`  | `conflict`  | removed |
| alive   | alive      | alive      | down        | `conflict`  | removed |
| down    | down       | alive      | `conflict`  | alive       | removed |
| removed | `conflict` | `conflict` | `not_found` | `not_found` | removed |

`removed` is final for an id. Its row moves to a separate table, which frees the name and rejects a
registration that was still in flight. The latest 1 000 removed members are retained.

A member also registers the feature level (`raftos/levels.py`) that it supports. The first member to register
sets the cluster's initial level, so a new cluster need not wait for an upgrade. A member below the enabled
level cannot register.

At most 1 000 members are recorded, including those that were announced and never joined; further ones are
rejected as `limit_reached`.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.errors import InvalidInput, TooLarge
from raftos.levels import FIRST_LEVEL, REQUIRED_ENCRYPTION_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Event, Query, described
from raftos.state.compat.messages import reworded
from raftos.state.limits import check_number

MAX_TEXT_CHARACTERS = 256
MAX_REMOVED = 1_000
"""How many of the most recently removed members are retained; the Raft layer retains the same number."""
MAX_MEMBERS = MAX_ROWS
"""The maximum number of recorded members, including those that were announced but never joined."""

ENCRYPTION_REQUIRED = "members.encryption_required"
"""The tally that is 1 once members must be encrypted at rest or declared plaintext (`disks.py`)."""

DiskState = Literal["encrypted", "plaintext", "undeclared"]
"""A member's data directory. The last two are not encrypted, and `plaintext` is so by declaration."""
Marking = Literal["alive", "down"]
State = Literal["joining", "alive", "down"]
Id = Annotated[
    str, described("The generated id, which never changes.", minLength=1, maxLength=MAX_TEXT_CHARACTERS)
]
Name = Annotated[
    str, described("The display name; unique in the cluster.", minLength=1, maxLength=MAX_TEXT_CHARACTERS)
]


Endpoint = Annotated[str, described("The URL of the member's API.", maxLength=MAX_TEXT_CHARACTERS)]
PeerAddress = Annotated[str, described("The host:port that peers connect to.", maxLength=MAX_TEXT_CHARACTERS)]


def _check_text(what: str, text: str, least: int = 0) -> None:
    if not least <= len(text) <= MAX_TEXT_CHARACTERS:
        message = f"{what} has {len(text)} characters; it has to have {least} to {MAX_TEXT_CHARACTERS}"
        raise TooLarge(message) if len(text) > MAX_TEXT_CHARACTERS else InvalidInput(message)
    # Allow only printable ASCII, so that a name is displayed unambiguously in tables and URLs.
    if not (text.isascii() and text.isprintable()) or " " in text:
        raise InvalidInput(
            reworded(
                "member_text", "{what} may contain only printable ASCII characters, without spaces", what=what
            )
        )


def _check_identity(command: Announce | Register) -> None:
    _check_text("id", command.id, 1)
    _check_text("name", command.name, 1)
    _check_text("endpoint", command.endpoint)
    _check_text("peer_address", command.peer_address)


# Commands that record a member's joining, liveness and removal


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
        _check_identity(self)


class Register(Command, frozen=True, tag="members.register"):
    """Register a member's name and address, and mark it alive.

    Each member proposes it at startup. Rejected with `conflict` if another member has the name, the id was
    removed, or the version does not support the enabled feature level; with `limit_reached` if the member is
    new and the member limit is reached.
    """

    internal: ClassVar[bool] = True

    id: Id
    name: Name
    endpoint: Endpoint
    peer_address: PeerAddress
    version: Annotated[str, described("The member's raftos version.", maxLength=MAX_TEXT_CHARACTERS)]
    level: Annotated[int, described("The supported feature level.", minimum=FIRST_LEVEL)] = FIRST_LEVEL

    def validate(self) -> None:
        _check_identity(self)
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


class RecordDisk(Command, frozen=True, tag="members.record_disk"):
    """Record whether a member is encrypted at rest. Each member proposes it after its registration."""

    internal: ClassVar[bool] = True
    since: ClassVar[int] = REQUIRED_ENCRYPTION_SINCE

    id: Id
    disk: Annotated[DiskState, described("The state of its data directory.")]
    is_encrypted_founder: Annotated[bool, described("Whether it created the cluster with a key.")] = False

    def validate(self) -> None:
        _check_text("id", self.id, 1)


# Queries that read current and removed members


class List(Query, frozen=True, tag="members.list"):
    """All members, by name."""


class Get(Query, frozen=True, tag="members.get"):
    """One member, by its id or by its name. `not_found` when there is none."""

    point: ClassVar[bool] = True

    id: Annotated[str | None, described("The member's id; give this or `name`.")] = None
    name: Annotated[str | None, described("The member's name; give this or `id`.")] = None

    def validate(self) -> None:
        if (self.id is None) == (self.name is None):
            raise InvalidInput("give either id or name")
        _check_text("id" if self.name is None else "name", self.id or self.name or "", 1)


class ListRemoved(Query, frozen=True, tag="members.removed"):
    """The members that were removed, the latest first; at most the last thousand."""


# Response types and events of the member commands and queries


class Member(msgspec.Struct, frozen=True):
    """A member of the cluster. `since_ms` is when it entered its current state."""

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


class DiskRecorded(msgspec.Struct, frozen=True):
    """Whether the cluster now requires encryption at rest."""

    is_required: bool


class RemovedMember(msgspec.Struct, frozen=True):
    """A removed member: its id, its last name (empty if unknown), and the time of removal."""

    id: str
    name: str
    removed_ms: int


class RemovedMembers(msgspec.Struct, frozen=True):
    items: list[RemovedMember]


class MemberAnnounced(Event, frozen=True, tag="members.announced"):
    """A member is about to join."""

    id: Annotated[str, described("The member's id.")]
    name: Annotated[str, described("The member's name.")]


class MemberRegistered(Event, frozen=True, tag="members.registered"):
    """A member registered its name and address."""

    id: Annotated[str, described("The member's id.")]
    name: Annotated[str, described("The member's name.")]
    is_restart: Annotated[bool | msgspec.UnsetType, described("It had registered before.")] = msgspec.UNSET


class MemberMarked(Event, frozen=True, tag="members.marked"):
    """A member went down or came back."""

    id: Annotated[str, described("The member's id.")]
    state: Annotated[Marking, described("Its new state.")]


class MemberRemoved(Event, frozen=True, tag="members.removed"):
    """A member was removed from the cluster."""

    id: Annotated[str, described("The member's id.")]
    name: Annotated[str, described("The member's name.")]


ANSWERS: Answers = {
    Announce: Member,
    Register: Member,
    Mark: Marked,
    Forget: RemovedMember,
    RecordDisk: DiskRecorded,
    List: Members,
    Get: Member,
    ListRemoved: RemovedMembers,
}
"""The response type of each command and query."""
