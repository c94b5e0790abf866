"""Types for chunk claims, stores and placement groups.

**An upload** goes in this order, so that nothing it needs is ever collected, and nothing is visible early:
claim a segment, have its chunks synced by a majority of their holders, claim the next one, and so on, commit.
A claim takes a reference on each chunk before its first byte is sent, so no clock decides what is garbage.
What was claimed and never committed is released an hour after the last claim.

| a chunk that is | is claimed       | is finished | loses its last reference    |
|-----------------|------------------|-------------|-----------------------------|
| unknown         | claimed: send it | -           | -                           |
| claimed         | claimed: send it | stored      | unknown; holders delete it  |
| stored          | stored           | stored      | unknown; holders delete it  |

Short files are claimed and committed many at a time (`bundle_types.py`), in the same order.

A segment is finished by the next claim of its upload, or by the commit. A chunk stays in the group it came
to first, whoever claims it; only if the upload's group has more copies does it move there, with the claim.
A move or copy of its file can do the same (`replication.py`).
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import FILE_REPLICATION_SINCE, FILES_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Event, Query, described
from raftos.state.domains.files.spec import (
    CHUNK_BYTES,
    GROUPS,
    HASH_BYTES,
    MAX_CHUNKS,
    MAX_SEGMENTS,
    SEGMENT_BYTES,
    check_hashes,
)
from raftos.state.limits import check_count, check_name, check_number, check_text

UPLOAD_BYTES = 16
MAX_CONTENT = (1 << 52) - 1
"""Together with the number of a segment it is one integer of SQLite."""
MAX_PLACED = 100
"""Groups of one `files.place`."""
MAX_EXPIRING = 500
MAX_MEMBER_BYTES = 256

Upload = Annotated[
    bytes,
    described("The upload's id, minted by the client: 16 random bytes.", examples=["0123456789abcdef"]),
]
Group = Annotated[int, described("The number of a placement group.", minimum=0, maximum=GROUPS - 1)]
Hashes = Annotated[
    tuple[bytes, ...], described("BLAKE3 hashes of chunks, 32 bytes each.", maxItems=MAX_CHUNKS)
]
Store = Annotated[str, described("The id of the member.")]


def check_upload(upload: bytes) -> None:
    if len(upload) != UPLOAD_BYTES:
        raise InvalidInput(f"the upload's id has {len(upload)} bytes; mint one of {UPLOAD_BYTES}")


def _check_store(command: Withdraw) -> None:
    check_name("member", command.member, MAX_MEMBER_BYTES)


# Commands, queries, answers and events


class Claim(Command, frozen=True, tag="files.claim"):
    """Claim the next chunks of an upload, before any of them is sent; finishes the segment before.

    Segments are numbered from 0. The same one again gives the same answer, and lets the upload last for
    another hour; the last one may have more chunks at its end then. An empty file claims segment 0 without
    chunks. Rejected with `conflict` when the segment was claimed with other chunks, or is not the next one,
    and when the upload has expired: nobody keeps what was `sent` for it any more.
    """

    since: ClassVar[int] = FILES_SINCE

    upload: Upload
    number: Annotated[int, described("The segment's number.", minimum=0, maximum=MAX_SEGMENTS - 1)]
    group: Group
    hashes: Hashes
    size_bytes: Annotated[int, described("Bytes of these chunks; all but the last have 4 MiB.", minimum=0)]
    sent: Annotated[
        int, described("So many of them were claimed before, and are not sent again.", minimum=0)
    ] = 0

    def validate(self) -> None:
        check_upload(self.upload)
        check_number("sent", self.sent, 0, MAX_CHUNKS)
        check_number("number", self.number, 0, MAX_SEGMENTS - 1)
        check_number("group", self.group, 0, GROUPS - 1)
        check_count("chunks", len(self.hashes), 0, MAX_CHUNKS)
        check_hashes(self.hashes)
        check_number("size_bytes", self.size_bytes, 0, SEGMENT_BYTES)
        if -(-self.size_bytes // CHUNK_BYTES) != len(self.hashes):
            raise InvalidInput(
                f"{self.size_bytes} bytes are not {len(self.hashes)} chunks; all but the last have "
                f"{CHUNK_BYTES} bytes"
            )


class Abandon(Command, frozen=True, tag="files.abandon"):
    """Give up an upload: what only it has claimed is released. Rejected with `not_found`."""

    since: ClassVar[int] = FILES_SINCE

    upload: Upload

    def validate(self) -> None:
        check_upload(self.upload)


class Enroll(Command, frozen=True, tag="files.enroll"):
    """Say that a member keeps chunks, or that it is about to leave: then its groups go elsewhere."""

    since: ClassVar[int] = FILES_SINCE
    internal: ClassVar[bool] = True

    member: Store
    zone: Annotated[str, described("What fails together with it: a rack, a room.")] = ""
    capacity_bytes: Annotated[int, described("How much it can keep.", minimum=0)] = 0
    leaving: Annotated[bool, described("Whether its groups go elsewhere.")] = False

    def validate(self) -> None:
        check_name("member", self.member, MAX_MEMBER_BYTES)
        check_text("zone", self.zone, MAX_MEMBER_BYTES)
        check_number("capacity_bytes", self.capacity_bytes, 0)


class Withdraw(Command, frozen=True, tag="files.withdraw"):
    """Forget the store of a member that was removed."""

    since: ClassVar[int] = FILES_SINCE
    internal: ClassVar[bool] = True

    member: Store

    validate = _check_store


class Placing(msgspec.Struct, frozen=True, array_like=True):
    """A group with the revision at which it was seen, and who shall hold it."""

    group: int
    revision: int
    holders: tuple[str, ...]
    former: tuple[str, ...] = ()


class Place(Command, frozen=True, tag="files.place"):
    """Give groups other holders; those that changed since they were seen stay what they are."""

    since: ClassVar[int] = FILES_SINCE
    internal: ClassVar[bool] = True

    items: Annotated[tuple[Placing, ...], described("The groups.", maxItems=MAX_PLACED)]

    def validate(self) -> None:
        check_count("groups", len(self.items), 1, MAX_PLACED)
        for item in self.items:
            check_number("group", item.group, 0, GROUPS - 1)
            if not item.holders or len(set(item.holders)) < len(item.holders):
                raise InvalidInput("a group has at least one holder, and none twice")


class Expire(Command, frozen=True, tag="files.expire"):
    """Take apart what is due: old versions, deleted files, uploads that were cut off, contents nobody has.

    A bounded step; what it does not get to is proposed again.
    """

    since: ClassVar[int] = FILES_SINCE
    internal: ClassVar[bool] = True

    items: Annotated[
        tuple[int, ...],
        described("Numbers of what was seen to be due; uploads are negative.", maxItems=MAX_EXPIRING),
    ]

    def validate(self) -> None:
        check_count("items", len(self.items), 1, MAX_EXPIRING)


class Replicate(Command, frozen=True, tag="files.replicate"):
    """Move queued chunks to placement groups with more copies. A bounded step, proposed until done."""

    since: ClassVar[int] = FILE_REPLICATION_SINCE
    internal: ClassVar[bool] = True


class Segment(Query, frozen=True, tag="files.segment"):
    """The chunks of one segment; also for an hour after nobody has the contents any more."""

    content: Annotated[int, described("The number of the contents.", minimum=0, maximum=MAX_CONTENT)]
    number: Annotated[int, described("The segment's number.", minimum=0, maximum=MAX_SEGMENTS - 1)] = 0

    def validate(self) -> None:
        check_number("content", self.content, 0, MAX_CONTENT)
        check_number("number", self.number, 0, MAX_SEGMENTS - 1)


class Needed(Query, frozen=True, tag="files.needed"):
    """Those of some chunks that anybody needs.

    A holder may delete the others if it asked linearizably, after it had made uploads of them wait.
    """

    hashes: Annotated[
        bytes, described("Their BLAKE3 hashes, one after the other.", examples=["0123456789abcdef" * 2])
    ]

    def validate(self) -> None:
        if len(self.hashes) % HASH_BYTES:
            raise InvalidInput(f"hashes have {HASH_BYTES} bytes each, and are given one after the other")
        check_count("chunks", len(self.hashes) // HASH_BYTES, 0, MAX_CHUNKS)


class Chunks(Query, frozen=True, tag="files.chunks"):
    """The stored chunks of a group, ordered by the revisions that stored them, and then by hash."""

    group: Group
    after_revision: Annotated[int, described("With `after_hash` the last one of the page before.")] = 0
    after_hash: Annotated[bytes, described("Empty: from the beginning of the next revision.")] = b""
    limit: Annotated[int, described("The most to list.", minimum=1, maximum=MAX_ROWS)] = MAX_ROWS

    def validate(self) -> None:
        check_number("group", self.group, 0, GROUPS - 1)
        check_number("after_revision", self.after_revision, 0)
        check_number("limit", self.limit, 1, MAX_ROWS)
        if self.after_hash and len(self.after_hash) != HASH_BYTES:
            raise InvalidInput(f"after_hash has {len(self.after_hash)} bytes; a hash has {HASH_BYTES}")


class Groups(Query, frozen=True, tag="files.groups"):
    """The placement groups that have holders, all of them or those that changed since a revision."""

    after_revision: Annotated[int, described("Only groups that changed after it.")] = 0

    def validate(self) -> None:
        check_number("after_revision", self.after_revision, 0)


class Stores(Query, frozen=True, tag="files.stores"):
    """The members that keep chunks."""


class Claimed(msgspec.Struct, frozen=True):
    """For each chunk the group it is in, which need not be that of the upload; its holders are to have it."""

    groups: list[int]


class Abandoned(msgspec.Struct, frozen=True):
    """The upload was given up."""


class SegmentChunks(msgspec.Struct, frozen=True):
    """Hashes in order, and for each the group whose holders have it. All but the last have 4 MiB."""

    size_bytes: int
    hashes: list[bytes]
    groups: list[int]


class NeededChunk(msgspec.Struct, frozen=True):
    """A chunk that is claimed by an upload or stored, and its group."""

    hash: bytes
    group: int
    stored: bool


class NeededChunks(msgspec.Struct, frozen=True):
    items: list[NeededChunk]


class StoredChunk(msgspec.Struct, frozen=True):
    """A chunk that all holders of its group are to have."""

    hash: bytes
    size_bytes: int
    revision: int


class StoredChunks(msgspec.Struct, frozen=True):
    """A page; it is the last one if it has fewer than `limit`."""

    items: list[StoredChunk]


class GroupHolders(msgspec.Struct, frozen=True):
    """A group: its holders by rank, those from before that may still have its chunks, and when it changed."""

    group: int
    copies: int
    holders: tuple[str, ...]
    former: tuple[str, ...]
    revision: int


class AllGroups(msgspec.Struct, frozen=True):
    items: list[GroupHolders]


class Keeper(msgspec.Struct, frozen=True):
    """A member that keeps chunks."""

    member: str
    zone: str
    capacity_bytes: int
    leaving: bool


class Keepers(msgspec.Struct, frozen=True):
    items: list[Keeper]


class Placed(msgspec.Struct, frozen=True):
    """The groups that changed."""

    groups: list[int]


class Done(msgspec.Struct, frozen=True):
    """The rows that a step touched."""

    rows: int


class ChunksStored(Event, frozen=True, tag="files.stored"):
    """Chunks were stored in these groups: their holders fetch what they lack."""

    groups: list[int]


class ChunksReleased(Event, frozen=True, tag="files.released"):
    """Chunks that nobody needed any more at this revision."""

    hashes: list[bytes]


class GroupsPlaced(Event, frozen=True, tag="files.placed"):
    """These groups have other holders."""

    groups: list[int]


ANSWERS: Answers = {
    Claim: Claimed,
    Abandon: Abandoned,
    Enroll: Keeper,
    Withdraw: Keepers,
    Place: Placed,
    Expire: Done,
    Replicate: Done,
    Segment: SegmentChunks,
    Needed: NeededChunks,
    Chunks: StoredChunks,
    Groups: AllGroups,
    Stores: Keepers,
}
"""The answer to each of these commands and queries."""
