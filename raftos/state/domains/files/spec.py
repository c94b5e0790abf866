"""Paths, chunks and placement groups: what everybody who touches files agrees on.

**Paths** begin with `/`, and their parts are kept byte for byte as they were given. `/` is the root folder.

**Chunks.** A content is cut into chunks of up to CHUNK_BYTES (see `chunk_sizes.py` for their sizes). A
chunk is named by the BLAKE3 hash of its bytes. Up to 400 of them are a **segment**, so that no command
touches more than a thousand rows; an empty content has one segment without chunks.

**Groups.** Each chunk belongs to one of 1 024 placement groups, and each group has its holders: the members
that keep its chunks. How many copies a group has follows from its number alone:

| number % 8 | 0 | 1 | 2, 3, 4, 5 | 6 | 7 |
|------------|---|---|------------|---|---|
| copies     | 1 | 2 | 3          | 4 | 5 |
"""

from __future__ import annotations

import re
from typing import Annotated

from raftos.errors import InvalidInput, TooLarge
from raftos.levels import FIRST_LEVEL, S3_KEYS_SINCE
from raftos.state.command import described
from raftos.state.compat.messages import reworded
from raftos.state.limits import check_count, check_number, check_text

CHUNK_BYTES = 4 * 1024 * 1024
MAX_CHUNKS = 400
"""Chunks of one segment."""
SEGMENT_BYTES = CHUNK_BYTES * MAX_CHUNKS
MAX_SEGMENTS = 1_000
"""Segments of one content: 1.5 TiB."""
HASH_BYTES = 32

MAX_PATH_BYTES = 1024
"""Not counting a top folder that could be a bucket, so that every length of an S3 key fits."""
MAX_BUCKET_BYTES = 63
MAX_PART_BYTES = 255
MAX_DEPTH = 64

GROUPS = 1024
COPIES = 3
"""Copies of files in folders that say nothing else, nor their parents."""
MAX_COPIES = 5
_COPIES = (1, 2, 3, 3, 3, 3, 4, 5)

KEEP_MS = 7 * 24 * 3_600_000
"""How long old versions and deleted files are kept, unless a folder says otherwise."""
MAX_KEEP_MS = 100 * 365 * 24 * 3_600_000
UPLOAD_MS = 3_600_000
"""How long an upload lasts after its last claim."""
READERS_MS = 3_600_000
"""How long contents stay after nobody has them any more, for readers that are still at it."""

MAX_PARTS = 10_000
JOINING_MS = 7 * 24 * 3_600_000
"""How long a file that comes in parts may take from one part to the next."""
MAX_HEADERS = 100
MAX_HEADERS_BYTES = 8 * 1024
"""All names and values of one file together."""

OLD_BYTES = "files.old_bytes"
"""The tally of bytes of old versions and of what was deleted, as long as they are kept."""

_SHA256 = re.compile("[0-9a-f]{64}")

Path = Annotated[
    str,
    described(
        f"The path: begins with `/`, up to {MAX_PART_BYTES} bytes a part, no control characters.",
        minLength=1,
        maxLength=MAX_PATH_BYTES + MAX_BUCKET_BYTES + 2,
        examples=["/docs/a.txt"],
    ),
]

ExpectVersion = Annotated[
    int | None,
    described("The version the file must have now; 0: there must be none. Else `conflict`.", minimum=0),
]
Author = Annotated[str, described("The caller. The member sets it and ignores any given value.")]
Sha256 = Annotated[
    str, described("The SHA-256 of the whole file, as 64 hexadecimal digits.", examples=["0" * 64])
]
Headers = Annotated[
    dict[str, str],
    described(f"File metadata, by name: up to {MAX_HEADERS_BYTES} bytes in total."),
]


def fixed_sizes(size_bytes: int) -> list[int]:
    """The sizes of a segment's chunks if all but the last are full."""
    return [min(CHUNK_BYTES, size_bytes - at) for at in range(0, size_bytes, CHUNK_BYTES)]


def copies_of(group: int) -> int:
    """How many members keep what is in a group."""
    return _COPIES[group % len(_COPIES)]


def groups_of(copies: int) -> list[int]:
    """The groups that have so many copies."""
    return [group for group in range(GROUPS) if copies_of(group) == copies]


def check_path(path: str, what: str = "path") -> None:
    """Raises InvalidInput and TooLarge for paths that no file can have."""
    try:
        check_text(what, path, MAX_PATH_BYTES)
    except TooLarge:
        bucket, _, key = path[1:].encode().partition(b"/")
        if len(bucket) > MAX_BUCKET_BYTES or len(key) > MAX_PATH_BYTES:
            raise
    if not path.startswith("/"):
        raise InvalidInput(f"the {what} does not begin with `/`; write it from the root, as in /docs/a.txt")
    parts = parts_of(path)
    if len(parts) > MAX_DEPTH:
        raise InvalidInput(f"the {what} is {len(parts)} deep; at most {MAX_DEPTH} parts are allowed")
    for part in parts:
        if part in {"", ".", ".."}:
            raise InvalidInput(
                reworded(
                    "path_component",
                    "the {what} has an empty, `.` or `..` component; remove that component",
                    what=what,
                )
            )
        if len(part) * 4 > MAX_PART_BYTES and len(part.encode()) > MAX_PART_BYTES:
            raise TooLarge(
                f"a part of the {what} has {len(part.encode())} bytes; at most {MAX_PART_BYTES} are allowed"
            )


def path_level(*paths: str) -> int:
    """The feature level that accepts paths of these lengths."""
    is_long = any(len(path.encode(errors="replace")) > MAX_PATH_BYTES for path in paths)
    return S3_KEYS_SINCE if is_long else FIRST_LEVEL


def parts_of(path: str) -> list[str]:
    """The names from the root down; none for the root itself."""
    return path[1:].split("/") if path != "/" else []


def check_sha256(text: str) -> None:
    if not _SHA256.fullmatch(text):
        raise InvalidInput("sha256 is not a SHA-256; give it as 64 hexadecimal digits in lower case")


def check_file(path: str, what: str = "path") -> None:
    """Raises as `check_path`, and InvalidInput for the root folder."""
    check_path(path, what)
    if path == "/":
        raise InvalidInput("`/` is a folder; name a file in it")


def check_expected(version: int | None) -> None:
    if version is not None:
        check_number("expect_version", version, 0)


def check_headers(headers: dict[str, str]) -> None:
    """Raises InvalidInput, TooLarge."""
    check_count("headers", len(headers), 0, MAX_HEADERS)
    check_text("header", "".join((*headers, *headers.values())), MAX_HEADERS_BYTES)


def check_hashes(hashes: tuple[bytes, ...]) -> None:
    for each in hashes:
        if len(each) != HASH_BYTES:
            raise InvalidInput(f"a chunk's hash has {len(each)} bytes; BLAKE3 gives {HASH_BYTES}")
