"""The RPC that downloads a snapshot of the replicated state. A snapshot holds no chunks of users' files."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

from raftos.errors import LimitReached, NoQuorum, NotReady
from raftos.rpc.base import Verb
from raftos.state.command import described


class Save(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Download this member's whole state as one file. It includes file metadata, but not file contents.

    A member serves up to 4 downloads concurrently.

    `Raftos-Snapshot-Index` is the last log index in the snapshot. A body shorter than its `Content-Length`
    was truncated. `raftos snapshot save` writes the file safely and verifies it.
    """

    consistency: Annotated[
        Literal["linearizable", "stale"],
        described(
            "`linearizable` includes every acknowledged write; `stale` is this member's state and needs no "
            "quorum."
        ),
    ] = "linearizable"


SAVE: Verb[Save, Any] = Verb(
    name="snapshot",
    request=Save,
    answer=bytes,
    method="GET",
    media="application/octet-stream",
    raises=(LimitReached, NoQuorum, NotReady),
    default_timeout_ms=55_000,  # A replay may have to verify it. Clients wait for 60 s.
)

VERBS = (SAVE,)
