"""Ephemeral state that expires unless it is refreshed, such as presence and typing.

Beacons are not in the log, so they need no leader. They reach every member in about 50 ms, and a member that
restarts loses those of its own clients.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from raftos.errors import LimitReached, TooLarge
from raftos.rpc.base import Verb
from raftos.state.command import described

CHAT_TOPICS = "chat/"
"""The prefix of the topics that list who is present in a chat room."""
MAX_TTL_MS = 60_000
MAX_TEXT_BYTES = 256

Topic = Annotated[str, described("The topic, such as `chat/general`.", minLength=1, maxLength=MAX_TEXT_BYTES)]


class Announce(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Publish a beacon with a TTL. Announcing the same name again refreshes it and updates its state.

    A beacon is a short-lived record, such as a client's presence. To withdraw it, use a TTL of 1 ms. The
    limits are 1,000 names per topic and 10,000 beacons in total. An expired beacon counts until a minute
    after its last announcement.
    """

    topic: Topic
    name: Annotated[str, described("The name of the beacon's owner.", minLength=1, maxLength=MAX_TEXT_BYTES)]
    state: Annotated[str, described("The state to publish.", maxLength=MAX_TEXT_BYTES)]
    ttl_ms: Annotated[
        int, described("How long it is shown unless it is announced again.", minimum=1, maximum=MAX_TTL_MS)
    ]


class Announced(msgspec.Struct, frozen=True):
    """The topic and name under which the beacon (a short-lived presence record) was published."""

    topic: str
    name: str


class ListTopic(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """List the current beacons of a topic, from all members.

    A beacon is a short-lived record, such as a client's presence.
    """

    topic: Topic


class Beacon(msgspec.Struct, frozen=True):
    """A state that `name` announced for `topic`, how long ago, and at which member.

    It is shown until its age has reached `ttl_ms`.
    """

    topic: str
    name: str
    state: str
    member: str
    age_ms: int
    ttl_ms: int


class Listed(msgspec.Struct, frozen=True):
    """The beacons (short-lived presence records) of a topic, sorted by name."""

    items: list[Beacon]


LIST = Verb(name="beacons", request=ListTopic, answer=Listed, method="GET", raises=(TooLarge,))
ANNOUNCE = Verb(
    name="beacons.announce", path="/v1/beacons", request=Announce, answer=Announced, raises=(LimitReached,)
)

VERBS = (LIST, ANNOUNCE)
