"""Types for multipart uploads and recursive listings.

    files.begin -> for each part: an upload of its own, ended by files.part -> files.join

A part is a content like any other, and the file is made of them as they are: no byte moves. A part that comes
again takes the place of the one before. What was begun and not joined is released a week after its last part.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.levels import FILES_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Query, described
from raftos.state.domains.files.chunk_types import Upload, check_upload
from raftos.state.domains.files.spec import (
    MAX_PARTS,
    MAX_SEGMENTS,
    SEGMENT_BYTES,
    Author,
    ExpectVersion,
    Headers,
    Path,
    check_expected,
    check_file,
    check_headers,
    check_path,
    check_sha256,
)
from raftos.state.limits import check_count, check_number

Limit = Annotated[int, described("The most to list.", minimum=1, maximum=MAX_ROWS)]
Content = Annotated[int, described("The number of the contents.", minimum=0)]
LAST_CONTENT = 2**53 - 1
"""After the number of any contents."""


class Begin(Command, frozen=True, tag="files.begin"):
    """Begin a file that will come in parts. Rejected with `conflict` when the upload's id is taken."""

    since: ClassVar[int] = FILES_SINCE

    upload: Upload
    path: Path
    headers: Headers = msgspec.field(default_factory=dict)

    def validate(self) -> None:
        check_upload(self.upload)
        check_file(self.path)
        check_headers(self.headers)


class Part(Command, frozen=True, tag="files.part"):
    """Make an upload whose chunks are synced a part of a file that was begun.

    Rejected with `not_found` without either upload, with `conflict` when the size is another one.
    """

    since: ClassVar[int] = FILES_SINCE

    whole: Annotated[
        bytes, described("The id that `files.begin` had: 16 bytes.", examples=["0123456789abcdef"])
    ]
    number: Annotated[
        int, described("Its place: parts are joined by their numbers.", minimum=1, maximum=MAX_PARTS)
    ]
    upload: Upload
    size_bytes: Annotated[int, described("The size of the part.", minimum=0)]
    sha256: Annotated[str, described("The SHA-256 of the part, or nothing: it is not asked for.")] = ""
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
    """Make a file of its parts.

    Rejected with `not_found` without the upload, with `conflict` when a part is not there (any more), and as
    `files.commit`.
    """

    since: ClassVar[int] = FILES_SINCE

    upload: Upload
    parts: Annotated[
        tuple[int, ...],
        described(
            "The contents of the parts, as `files.parts` has them, in their order.",
            minItems=1,
            maxItems=MAX_PARTS,
        ),
    ]
    expect_version: ExpectVersion = None
    author: Author = ""
    headers: Headers = msgspec.field(default_factory=dict)

    def validate(self) -> None:
        check_upload(self.upload)
        check_count("parts", len(self.parts), 1, MAX_PARTS)
        for content in self.parts:
            check_number("part", content, 0, LAST_CONTENT)
        check_expected(self.expect_version)
        check_headers(self.headers)


class Begun(Query, frozen=True, tag="files.begun"):
    """A file that was begun and not joined yet. `not_found` when there is none."""

    point: ClassVar[bool] = True

    upload: Upload

    def validate(self) -> None:
        check_upload(self.upload)


class Uploads(Query, frozen=True, tag="files.uploads"):
    """The files that were begun and not joined yet, by path, and the older ones first."""

    prefix: Annotated[str, described("How their paths begin.")] = "/"
    after: Annotated[str, described("With `after_content` the last one of the page before.")] = ""
    after_content: Content = 0
    limit: Limit = MAX_ROWS

    def validate(self) -> None:
        check_number("after_content", self.after_content, 0, LAST_CONTENT)
        check_number("limit", self.limit, 1, MAX_ROWS)


class Parts(Query, frozen=True, tag="files.parts"):
    """The parts of a content, by number. None for one that came as a whole."""

    content: Content
    after: Annotated[int, described("The number of the last one of the page before.", minimum=0)] = 0
    limit: Limit = MAX_ROWS

    def validate(self) -> None:
        check_number("content", self.content, 0, LAST_CONTENT)
        check_number("after", self.after, 0, MAX_PARTS)
        check_number("limit", self.limit, 1, MAX_ROWS)


class Walk(Query, frozen=True, tag="files.walk"):
    """The files beneath a folder, by their paths from there on.

    Folders are among them, with a `/` at the end, if they stay without files; if it is not `deep`, all of
    those that are next, and nothing that is in them.
    """

    path: Path = "/"
    prefix: Annotated[str, described("How the names begin.", examples=["logs/2027-"])] = ""
    after: Annotated[str, described("Only names after this one.", examples=[""])] = ""
    deep: Annotated[bool, described("Go into folders.")] = True
    limit: Limit = MAX_ROWS

    def validate(self) -> None:
        check_path(self.path)
        check_number("limit", self.limit, 1, MAX_ROWS)


class Written(msgspec.Struct, frozen=True):
    """The version a file has now."""

    path: str
    version: int
    size_bytes: int
    sha256: str


class BegunFile(msgspec.Struct, frozen=True):
    """A file that comes in parts, and the number of the contents that it will have."""

    upload: bytes
    path: str
    content: int
    began_ms: int
    headers: dict[str, str]


class BegunFiles(msgspec.Struct, frozen=True):
    """A page; it is the last one if it has fewer than `limit`."""

    items: list[BegunFile]


class FilePart(msgspec.Struct, frozen=True):
    """A part, and the number of its own contents."""

    number: int
    content: int
    size_bytes: int
    modified_ms: int
    headers: dict[str, str]


class FileParts(msgspec.Struct, frozen=True):
    """A page; it is the last one if it has fewer than `limit`."""

    items: list[FilePart]


class Found(msgspec.Struct, frozen=True):
    """A file by its name beneath the folder; or a folder, whose name ends in `/` and whose version is 0."""

    name: str
    size_bytes: int
    version: int
    modified_ms: int
    sha256: str
    headers: dict[str, str]


class FoundFiles(msgspec.Struct, frozen=True):
    """A page; with `more` there are others after the last name."""

    items: list[Found]
    more: bool


ANSWERS: Answers = {
    Join: Written,
    Begin: BegunFile,
    Part: FilePart,
    Begun: BegunFile,
    Uploads: BegunFiles,
    Parts: FileParts,
    Walk: FoundFiles,
}
"""The answer to each of these commands and queries."""
