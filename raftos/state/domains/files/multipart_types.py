"""Types for multipart uploads and recursive listings.

    files.begin -> for each part: a separate upload, ended by files.part -> files.join

A part is an ordinary content, and the file refers to its parts without copying any data. Uploading a part
number again replaces that part. An upload that is never joined is released a week after its last part.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.levels import FILES_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Query, described
from raftos.state.domains.files.attribute_types import Attributes
from raftos.state.domains.files.chunk_types import Upload, check_upload
from raftos.state.domains.files.conditions import ExpectVersion, VersionId, check_expected, condition_level
from raftos.state.domains.files.spec import (
    MAX_PARTS,
    MAX_SEGMENTS,
    SEGMENT_BYTES,
    Author,
    ByS3,
    Headers,
    Path,
    check_file,
    check_headers,
    check_path,
    check_sha256,
    path_level,
)
from raftos.state.limits import check_count, check_number

Limit = Annotated[int, described("The maximum number of results.", minimum=1, maximum=MAX_ROWS)]
Content = Annotated[int, described("The content id.", minimum=0)]
LAST_CONTENT = 2**53 - 1
"""An upper bound on the ids of file contents. As a pagination cursor, it sorts after every real id."""


class Begin(Command, frozen=True, tag="files.begin"):
    """Start a multipart upload. Rejected with `conflict` when the upload's id is taken."""

    since: ClassVar[int] = FILES_SINCE

    upload: Upload
    path: Path
    headers: Headers = msgspec.field(default_factory=dict)

    def value_level(self) -> int:
        return path_level(self.path)

    def validate(self) -> None:
        check_upload(self.upload)
        check_file(self.path)
        check_headers(self.headers)


class Part(Command, frozen=True, tag="files.part"):
    """Add an upload whose chunks are synced as one part of a multipart upload.

    Rejected with `not_found` without either upload, with `conflict` when the size does not match, and with
    `limit_reached` when the parts together would exceed a folder's quota.
    """

    since: ClassVar[int] = FILES_SINCE

    whole: Annotated[
        bytes, described("The id given to `files.begin`: 16 bytes.", examples=["0123456789abcdef"])
    ]
    number: Annotated[
        int, described("The part number; parts are joined in this order.", minimum=1, maximum=MAX_PARTS)
    ]
    upload: Upload
    size_bytes: Annotated[int, described("The size of the part.", minimum=0)]
    sha256: Annotated[str, described("The SHA-256 of the part; may be empty.")] = ""
    headers: Headers = msgspec.field(default_factory=dict)

    def validate(self) -> None:
        check_upload(self.whole)
        check_upload(self.upload)
        check_number("number", self.number, 1, MAX_PARTS)
        check_number("size_bytes", self.size_bytes, 0, SEGMENT_BYTES * MAX_SEGMENTS)
        if self.sha256:
            check_sha256(self.sha256)
        check_headers(self.headers)


class Join(Command, frozen=True, tag="files.join"):
    """Complete a multipart upload.

    Rejected with `not_found` without the upload, with `conflict` when a part does not exist, and as
    `files.commit`.
    """

    since: ClassVar[int] = FILES_SINCE

    upload: Upload
    parts: Annotated[
        tuple[int, ...],
        described(
            "The content ids of the parts, in order, as listed by `files.parts`.",
            minItems=1,
            maxItems=MAX_PARTS,
        ),
    ]
    expect_version: ExpectVersion = None
    author: Author = ""
    headers: Headers = msgspec.field(default_factory=dict)
    by_s3: ByS3 = msgspec.UNSET

    def value_level(self) -> int:
        return condition_level(self.expect_version)

    def validate(self) -> None:
        check_upload(self.upload)
        check_count("parts", len(self.parts), 1, MAX_PARTS)
        for content in self.parts:
            check_number("part", content, 0, LAST_CONTENT)
        check_expected(self.expect_version)
        check_headers(self.headers)


class Begun(Query, frozen=True, tag="files.begun"):
    """Get an incomplete multipart upload. `not_found` when there is none."""

    point: ClassVar[bool] = True

    upload: Upload

    def validate(self) -> None:
        check_upload(self.upload)


class Uploads(Query, frozen=True, tag="files.uploads"):
    """List incomplete multipart uploads, by path and then oldest first."""

    prefix: Annotated[str, described("The path prefix.")] = "/"
    after: Annotated[str, described("The path of the previous page's last upload.")] = ""
    after_content: Content = 0
    limit: Limit = MAX_ROWS

    def validate(self) -> None:
        check_number("after_content", self.after_content, 0, LAST_CONTENT)
        check_number("limit", self.limit, 1, MAX_ROWS)


class Parts(Query, frozen=True, tag="files.parts"):
    """List the parts of a content by number; empty unless it was a multipart upload."""

    content: Content
    after: Annotated[int, described("The last part number of the previous page.", minimum=0)] = 0
    limit: Limit = MAX_ROWS

    def validate(self) -> None:
        check_number("content", self.content, 0, LAST_CONTENT)
        check_number("after", self.after, 0, MAX_PARTS)
        check_number("limit", self.limit, 1, MAX_ROWS)


class Walk(Query, frozen=True, tag="files.walk"):
    """List the files under a folder, by relative path.

    Explicitly created folders and those with a policy are included, with a trailing `/`. Without `deep`, all
    direct subfolders are listed, but not their contents.
    """

    path: Path = "/"
    prefix: Annotated[str, described("The name prefix.", examples=["logs/2027-"])] = ""
    after: Annotated[str, described("Only names after this one.", examples=[""])] = ""
    deep: Annotated[bool, described("Recurse into folders.")] = True
    limit: Limit = MAX_ROWS

    def validate(self) -> None:
        check_path(self.path)
        check_number("limit", self.limit, 1, MAX_ROWS)


class Written(msgspec.Struct, frozen=True):
    """A file and its new version."""

    path: str
    version: int
    size_bytes: int
    sha256: str


class BegunFile(msgspec.Struct, frozen=True):
    """A multipart upload and its future content id."""

    upload: bytes
    path: str
    content: int
    began_ms: int
    headers: dict[str, str]


class BegunFiles(msgspec.Struct, frozen=True):
    """A page of multipart uploads; it is the last one if it has fewer than `limit`."""

    items: list[BegunFile]


class FilePart(msgspec.Struct, frozen=True):
    """An uploaded part of a multipart upload, and its content id."""

    number: int
    content: int
    size_bytes: int
    modified_ms: int
    headers: dict[str, str]


class FileParts(msgspec.Struct, frozen=True):
    """A page of parts; it is the last one if it has fewer than `limit`."""

    items: list[FilePart]


class Found(msgspec.Struct, frozen=True):
    """A file, named relative to the listed folder; or a folder, whose name ends in `/` and version is 0."""

    name: str
    size_bytes: int
    version: int
    modified_ms: int
    sha256: str
    headers: dict[str, str]
    version_id: VersionId = ""

    @property
    def condition(self) -> int | str:
        """The `expect_version` that matches this version: its id or, during an upgrade, its number."""
        return self.version_id or self.version


class FoundFiles(msgspec.Struct, frozen=True):
    """A page of a recursive listing; with `more`, further names follow the last one."""

    items: list[Found]
    more: bool
    attributes: Annotated[Attributes | None, described("The attributes of the listed folder.")] = None
    is_filtered: Annotated[bool, described("Whether the caller's grants may hide some entries.")] = False


ANSWERS: Answers = {
    Join: Written,
    Begin: BegunFile,
    Part: FilePart,
    Begun: BegunFile,
    Uploads: BegunFiles,
    Parts: FileParts,
    Walk: FoundFiles,
}
"""The response type of each multipart and listing request."""
