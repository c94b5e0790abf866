"""Writes of mounts and of restricted clients, in one request for a small file or a small change."""

from __future__ import annotations

from typing import Annotated

import msgspec

from raftos.errors import Conflict, LimitReached, NoSpace, NotFound, Unavailable
from raftos.rpc.base import Verb
from raftos.rpc.chunks import ATTEMPT_TIMEOUT_S, Hashes
from raftos.state.command import described
from raftos.state.domains.files import CHUNK_BYTES, MAX_CHUNKS
from raftos.state.domains.inodes import InodeResult, SaveInode


class WriteInode(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Add chunks to the upload of `save`, and commit it if `request_id` is given.

    Each hash must be that of one of `contents`, of a chunk of the base version, or of a chunk that this
    segment already has. So a hash gives no access to other files.
    """

    save: SaveInode
    segment: Annotated[int, described("The segment's number, as in `files.claim`.", minimum=0)] = 0
    hashes: Hashes = []
    sent: Annotated[int, described("How many of the hashes earlier requests had.", minimum=0)] = 0
    contents: Annotated[
        list[bytes],
        described("The chunks' contents, up to 4 MiB in total; in JSON as base64.", maxItems=MAX_CHUNKS),
    ] = []
    request_id: Annotated[bytes, described("The 16 bytes of the commit's request id.")] = b""


WRITE = Verb(
    name="inodes.write",
    request=WriteInode,
    answer=InodeResult,
    raises=(NotFound, Conflict, LimitReached, NoSpace, Unavailable),
    attempt_timeout_s=ATTEMPT_TIMEOUT_S,
)
VERBS = (WRITE,)
MAX_WRITE_BYTES = CHUNK_BYTES + 64 * 1024
"""The limit of its body: a whole chunk, with room for the path and a segment's hashes."""
