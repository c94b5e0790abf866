"""Types for bundles: batched uploads that create many small files with only two Raft commands.

A bundle has one chunk per file. The first command, `files.claim_many`, takes a reference on each chunk before
any data is sent. The second, `files.commit_many`, transfers each reference to its file, and releases the
unused ones. Up to 100 files thus share the overhead of each command.

Each file is validated separately, so a rejected file does not prevent the others from being created.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.errors import InvalidInput
from raftos.levels import FILES_SINCE, INODE_CLAIMS_SINCE, LATE_CLAIMS_SINCE
from raftos.state.command import Answers, Command, described
from raftos.state.compat.messages import reworded
from raftos.state.domains.files.chunk_types import Group, Upload, check_upload
from raftos.state.domains.files.conditions import ExpectVersion, check_expected, condition_level
from raftos.state.domains.files.spec import (
    CHUNK_BYTES,
    GROUPS,
    Author,
    ByS3,
    Headers,
    Path,
    Sha256,
    check_file,
    check_hashes,
    check_headers,
    check_sha256,
    path_level,
)
from raftos.state.features import since
from raftos.state.limits import check_count, check_number

MAX_BUNDLED = 100
"""The maximum number of files in one batched upload. The limit bounds a command's work, because creating a
file writes up to seven database rows.
"""
MAX_FOLDERS = 150
"""The maximum number of folders that one batched upload may create. The limit bounds a command's work,
because creating a folder writes up to two database rows.
"""


def folders_above(path: str) -> tuple[str, int]:
    """Return the parent folder of a file's path, and that folder's depth."""
    folder, _, _ = path.rpartition("/")
    return folder, folder.count("/")


class ClaimMany(Command, frozen=True, tag="files.claim_many"):
    """Start a batched upload of small files, one chunk each, by reserving the chunks before they are sent.

    Rejected with `conflict` when there is an upload with this id.
    """

    since: ClassVar[int] = FILES_SINCE

    upload: Upload
    group: Group
    hashes: Annotated[
        tuple[
            Annotated[bytes, described("A hash.", examples=["MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="])],
            ...,
        ],
        described("The BLAKE3 hash of each content, 32 bytes.", minItems=1, maxItems=MAX_BUNDLED),
    ]
    sizes: Annotated[
        tuple[int, ...],
        described("The size of each content, in bytes.", minItems=1, maxItems=MAX_BUNDLED),
    ]

    def validate(self) -> None:
        check_upload(self.upload)
        check_number("group", self.group, 0, GROUPS - 1)
        check_count("chunks", len(self.hashes), 1, MAX_BUNDLED)
        check_hashes(self.hashes)
        if len(self.sizes) != len(self.hashes):
            raise InvalidInput(f"there are {len(self.hashes)} hashes and {len(self.sizes)} sizes")
        if not 1 <= min(self.sizes) <= max(self.sizes) <= CHUNK_BYTES:
            raise InvalidInput(
                reworded(
                    "bundle_size",
                    "a file in a bundle must have 1 to {limit} bytes; upload other files separately",
                    limit=CHUNK_BYTES,
                )
            )


FENCES = "files.fences"
"""The name of the counter of `files.fence` commands."""


class ClaimStored(ClaimMany, frozen=True, tag="files.claim_stored"):
    """Claim new chunks that a member has already stored on a majority of a placement group.

    Rejected with `conflict` if a chunk is known, or after a fence or a change of that group.
    """

    since: ClassVar[int] = LATE_CLAIMS_SINCE
    internal: ClassVar[bool] = True

    fences: Annotated[int, described("The number of fences before the chunks were stored.")]
    placement: Annotated[int, described("The revision of the group's replica nodes at that time.")]
    is_file: Annotated[
        bool | msgspec.UnsetType, described("Start a plain upload of one chunk."), since(INODE_CLAIMS_SINCE)
    ] = msgspec.UNSET


class Fence(Command, frozen=True, tag="files.fence"):
    """Reject the later claims of all chunks stored so far, so that unclaimed ones can be deleted."""

    since: ClassVar[int] = LATE_CLAIMS_SINCE
    internal: ClassVar[bool] = True

    def validate(self) -> None:
        """Accept the command, which has no fields."""


class Fenced(msgspec.Struct, frozen=True):
    """The number of fences so far."""

    fences: int


class Bundled(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """One file of a batched upload. `chunk` is the index of its content in `files.claim_many`."""

    path: Path
    chunk: Annotated[int, described("The index of its content in the claim, from 0.", minimum=0)]
    size_bytes: Annotated[int, described("The size in bytes.", minimum=1, maximum=CHUNK_BYTES)]
    sha256: Sha256
    expect_version: ExpectVersion = None
    headers: Headers = msgspec.field(default_factory=dict)
    by_s3: ByS3 = msgspec.UNSET


class CommitMany(Command, frozen=True, tag="files.commit_many"):
    """Create the files of a batched upload, in order, once a majority of replicas has synced each chunk.

    Paths and chunks must be unique. Each file is committed or rejected as by `files.commit`, and the upload
    ends in either case. Rejected with `not_found` if the upload does not exist.
    """

    since: ClassVar[int] = FILES_SINCE

    upload: Upload
    files: Annotated[
        tuple[Bundled, ...],
        described(
            f"The files. The depths of their distinct folders may add up to at most {MAX_FOLDERS}.",
            minItems=1,
            maxItems=MAX_BUNDLED,
        ),
    ]
    author: Author = ""

    def value_level(self) -> int:
        for_paths = path_level(*(file.path for file in self.files))
        return max(for_paths, condition_level(*(file.expect_version for file in self.files)))

    def validate(self) -> None:
        check_upload(self.upload)
        check_count("files", len(self.files), 1, MAX_BUNDLED)
        for each in self.files:
            check_file(each.path)
            check_number("chunk", each.chunk, 0, MAX_BUNDLED - 1)
            check_number("size_bytes", each.size_bytes, 1, CHUNK_BYTES)
            check_sha256(each.sha256)
            check_expected(each.expect_version)
            if each.headers:
                check_headers(each.headers)
        if len({each.path for each in self.files}) + len({each.chunk for each in self.files}) != 2 * len(
            self.files
        ):
            raise InvalidInput(
                reworded(
                    "bundle_duplicate",
                    "a path or a chunk occurs twice in the bundle; send the duplicate in another bundle",
                )
            )
        folders = dict(folders_above(each.path) for each in self.files)
        check_count("parts of folders", sum(folders.values()), 0, MAX_FOLDERS)


class ClaimedMany(msgspec.Struct, frozen=True):
    """Each chunk's placement group, and whether the chunk is already stored.

    The client uploads the chunks that are not stored. It may also check whether any replica is missing a
    stored chunk.
    """

    groups: list[int]
    stored: list[bool]


class Made(msgspec.Struct, frozen=True, omit_defaults=True):
    """A file's new version, or the reason it was rejected."""

    version: int = 0
    code: str = ""
    message: str = ""


class WrittenMany(msgspec.Struct, frozen=True):
    """The result for each file, in order."""

    items: list[Made]


ANSWERS: Answers = {ClaimMany: ClaimedMany, ClaimStored: ClaimedMany, Fence: Fenced, CommitMany: WrittenMany}
"""The response type of each command for batched uploads."""
