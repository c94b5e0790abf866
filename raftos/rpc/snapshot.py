"""The RPC that downloads a snapshot of the replicated state. A snapshot holds no chunks of users' files."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

from raftos.errors import ErrorBody, LimitReached, NoQuorum, NotReady
from raftos.rpc.base import Verb
from raftos.state.command import described


class Save(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Download this member's whole state as one file. It includes file metadata, but not file contents.

    A member serves up to 4 downloads concurrently.

    `Raftos-Snapshot-Index` is the last log index in the snapshot. A body shorter than its `Content-Length`
    was truncated. `raftos snapshot save` writes the file safely and verifies it.

    A large snapshot takes longer than any request timeout. With `progress`, the member waits as long as the
    work advances. The body then starts with a line of JSON each second: `index`, `phase`, `done_bytes` and
    `total_bytes`. The last line has `error`, or else `size_bytes`, and that many bytes of the file follow it.
    """

    consistency: Annotated[
        Literal["linearizable", "stale"],
        described(
            "`linearizable` includes every acknowledged write; `stale` is this member's state and needs no "
            "quorum."
        ),
    ] = "linearizable"
    progress: Annotated[bool, described("Send lines of progress before the file, and do not time out.")] = (
        False
    )
    min_index: Annotated[
        int,
        msgspec.Meta(ge=0),
        described("The `index` of an interrupted request, to continue it with the same snapshot."),
    ] = 0


class Preparation(msgspec.Struct, frozen=True, omit_defaults=True):
    """A line of progress. The snapshot includes the entry `index`."""

    index: int
    phase: str = ""
    done_bytes: int = 0
    total_bytes: int = 0
    size_bytes: int = 0
    error: ErrorBody | None = None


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
