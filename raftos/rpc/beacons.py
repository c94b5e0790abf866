"""Ephemeral state that expires unless it is refreshed, such as presence and typing.

Never in the log: no leader is needed, every member knows it about 50 ms later, and a member that restarts
forgets what its own clients announced.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from raftos.errors import LimitReached, TooLarge
from raftos.rpc.base import Verb
from raftos.state.command import described

MAX_TTL_MS = 60_000
MAX_TEXT_BYTES = 256

Topic = Annotated[
    str, described("What it is about, such as `chat/general`.", minLength=1, maxLength=MAX_TEXT_BYTES)
]


class Announce(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Announce something for a while. Announced again under its name, it lives on in its new state.

    To leave, announce for 1 ms. There may be 1 000 names in a topic and 10 000 beacons in all, those of the
    last minute counted.
    """

    topic: Topic
    name: Annotated[str, described("Whose it is.", minLength=1, maxLength=MAX_TEXT_BYTES)]
    state: Annotated[str, described("What it says.", maxLength=MAX_TEXT_BYTES)]
    ttl_ms: Annotated[
        int, described("How long it is shown unless it is announced again.", minimum=1, maximum=MAX_TTL_MS)
    ]


class Announced(msgspec.Struct, frozen=True):
    """The beacon that is shown from now on."""

    topic: str
    name: str


class ListTopic(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The beacons of a topic now, wherever in the cluster they were announced."""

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
    """The beacons of a topic, by name."""

    items: list[Beacon]


LIST = Verb(name="beacons", request=ListTopic, answer=Listed, method="GET", raises=(TooLarge,))
ANNOUNCE = Verb(
    name="beacons.announce", path="/v1/beacons", request=Announce, answer=Announced, raises=(LimitReached,)
)

VERBS = (LIST, ANNOUNCE)
