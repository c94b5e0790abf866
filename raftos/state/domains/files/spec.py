"""The rules for paths, chunks and placement groups that clients and members share.

**Paths** begin with `/`, and their components are stored byte for byte as given. `/` is the root folder.

**Chunks.** A content is cut into chunks of up to CHUNK_BYTES (see `chunk_sizes.py` for their sizes). A chunk
is named by the BLAKE3 hash of its bytes. Up to 400 chunks form a **segment**, so that no command touches more
than a thousand rows; an empty content has one segment without chunks.

**Groups.** Each chunk belongs to one of 1 024 placement groups, and each group has its replica nodes
(`holders`): the members that store its chunks. A group's number determines its replication factor:

| number % 8 | 0 | 1 | 2, 3, 4, 5 | 6 | 7 |
|------------|---|---|------------|---|---|
| copies     | 1 | 2 | 3          | 4 | 5 |
"""

from __future__ import annotations

import re
from typing import Annotated, Literal

from msgspec import UnsetType

from raftos.common.limits import CHUNK_BYTES as CHUNK_BYTES
from raftos.errors import InvalidInput, TooLarge
from raftos.levels import BUCKET_RETENTION_SINCE, FIRST_LEVEL, MOVED_PAST_SINCE, S3_KEYS_SINCE
from raftos.state.command import described
from raftos.state.compat.messages import reworded
from raftos.state.features import since
from raftos.state.limits import check_count, check_text

MAX_CHUNKS = 400
"""The maximum number of chunks in a segment: a batch of a file's chunks that an upload reserves with one Raft
command.
"""
SEGMENT_BYTES = CHUNK_BYTES * MAX_CHUNKS
MAX_SEGMENTS = 1_000
"""The maximum number of segments (batches of chunks) in a file, which limits it to 1.5 TiB."""
HASH_BYTES = 32

MAX_PATH_BYTES = 1024
"""The maximum length of a path, in bytes. A first component short enough to be an S3 bucket name is not
counted, so that an S3 key of the maximum length fits below its bucket.
"""
MAX_BUCKET_BYTES = 63
MAX_PART_BYTES = 255
MAX_DEPTH = 64

GROUPS = 1024
COPIES = 3
"""The default replication factor, if neither a file's folder nor an ancestor sets one."""
MAX_COPIES = 5
_COPIES = (1, 2, 3, 3, 3, 3, 4, 5)

KEEP_MS = 7 * 24 * 3_600_000
"""The default retention of old versions and deleted files, unless a folder sets another."""
MAX_KEEP_MS = 100 * 365 * 24 * 3_600_000
UPLOAD_MS = 3_600_000
"""An uncommitted upload expires this long after the client last registered chunks for it."""
READERS_MS = 3_600_000
"""How long a file's data is retained after its last version is deleted, so that reads in progress can
finish.
"""

MAX_PARTS = 10_000
JOINING_MS = 7 * 24 * 3_600_000
"""An incomplete multipart upload expires this many milliseconds after its latest part was uploaded."""
MAX_HEADERS = 100
MAX_HEADERS_BYTES = 8 * 1024
"""The maximum total size of one file's header names and values."""

OLD_BYTES = "files.old_bytes"
"""The name of the replicated counter that holds the total size of retained old versions and deleted files."""

_SHA256 = re.compile("[0-9a-f]{64}")

Path = Annotated[
    str,
    described(
        f"The path: begins with `/`, up to {MAX_PART_BYTES} bytes per component, no control characters.",
        minLength=1,
        maxLength=MAX_PATH_BYTES + MAX_BUCKET_BYTES + 2,
        examples=["/docs/a.txt"],
    ),
]

ByS3 = Annotated[
    bool | UnsetType,
    since(BUCKET_RETENTION_SINCE),
    described("Whether an S3 client sent it. A bucket then does not retain what it deletes or replaces."),
]
Author = Annotated[str, described("The caller. The member sets it and ignores any given value.")]
Sha256 = Annotated[
    str, described("The SHA-256 of the whole file, as 64 hexadecimal digits.", examples=["0" * 64])
]
Headers = Annotated[
    dict[str, str],
    described(f"File metadata, by name: up to {MAX_HEADERS_BYTES} bytes in total."),
]

MAX_COPIED_VERSIONS = 10_000
"""The versions and folders that a move can leave in the trash. Other writes wait for that copy."""

LeaveCopy = Literal["always", "if_retention_shrinks"]
LeaveCopyField = Annotated[
    LeaveCopy | UnsetType,
    described("When the source stays restorable; the member sets it."),
    since(MOVED_PAST_SINCE),
]
ReadableField = Annotated[
    tuple[str, ...] | UnsetType,
    described("The folders whose old versions the caller may read; the member sets it."),
    since(MOVED_PAST_SINCE),
]


def fixed_sizes(size_bytes: int) -> list[int]:
    """Return the chunk sizes of `size_bytes` of data, cut into full chunks and a remainder."""
    return [min(CHUNK_BYTES, size_bytes - at) for at in range(0, size_bytes, CHUNK_BYTES)]


def copies_of(group: int) -> int:
    """Return the replication factor of a placement group."""
    return _COPIES[group % len(_COPIES)]


def groups_of(copies: int) -> list[int]:
    """Return the placement groups with the replication factor `copies`."""
    return [group for group in range(GROUPS) if copies_of(group) == copies]


def check_path(path: str, what: str = "path") -> None:
    """Validate a path. Raises InvalidInput, TooLarge."""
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
    """Return the lowest cluster feature level (protocol version) that allows paths as long as `paths`."""
    is_long = any(len(path.encode(errors="replace")) > MAX_PATH_BYTES for path in paths)
    return S3_KEYS_SINCE if is_long else FIRST_LEVEL


def parts_of(path: str) -> list[str]:
    """Return the components of a path; an empty list for the root."""
    return path[1:].split("/") if path != "/" else []


def check_sha256(text: str) -> None:
    if not _SHA256.fullmatch(text):
        raise InvalidInput("sha256 is not a SHA-256; give it as 64 hexadecimal digits in lower case")


def check_file(path: str, what: str = "path") -> None:
    """Validate a file's path: like `check_path`, but the root folder raises InvalidInput too."""
    check_path(path, what)
    if path == "/":
        raise InvalidInput("`/` is a folder; name a file in it")


def check_headers(headers: dict[str, str]) -> None:
    """Check the number, size and characters of a file's headers. Raises InvalidInput, TooLarge."""
    check_count("headers", len(headers), 0, MAX_HEADERS)
    check_text("header", "".join((*headers, *headers.values())), MAX_HEADERS_BYTES)


def check_hashes(hashes: tuple[bytes, ...]) -> None:
    for each in hashes:
        if len(each) != HASH_BYTES:
            raise InvalidInput(f"a chunk's hash has {len(each)} bytes; BLAKE3 gives {HASH_BYTES}")
