"""The copy of a task's output in the file store (`--keep-logs`), which `tasks.logs` reads without the node.

    /.jobs/OWNER/logs/SUBMISSION/TASK-ATTEMPT/END[.last]

Each file is a part that ends at the byte position END. Positions are those of the node, so a reader can use
both. Parts are encrypted, because the grants for files differ from those for tasks. As on the node, the
middle of a long output is dropped. `control/job_expiry.py` deletes the copy after its task.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from io import BytesIO
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from msgspec.structs import replace

from raftos.chunks.content import CHUNK_BYTES
from raftos.errors import Conflict, Denied, LimitReached, NodeDown, NotFound
from raftos.files.download import Downloads
from raftos.files.upload import UploadRequest, Uploads
from raftos.launcher import layout
from raftos.member.member import Member
from raftos.member.rotation.output_keys import output_key, readable_output_keys
from raftos.rpc.base import MEMBER, Identity
from raftos.rpc.machines import PAGE_BYTES, Logs, Piece, ReadLogs, StoredOutput, StoreOutput
from raftos.state.domains import files, tasks
from raftos.state.domains.agents.domain import find_agent
from raftos.state.domains.files import queries as file_queries
from raftos.state.domains.files.tree import find, rules_of
from raftos.state.domains.tasks import queries, spec
from raftos.state.domains.tasks.owners import grants_for_results

if TYPE_CHECKING:
    from raftos.backup.cipher import Cipher

HEAD_BYTES = 2 * 1024 * 1024
MIN_PART_BYTES = 16 * 1024
"""A smaller part is merged with the next, so that a slow task does not create ever more files."""
BEYOND_END = 10**15
"""The position after a gap of unknown length."""
_NAME = re.compile(r"[0-9]{15}(\.last)?")


class _Part(NamedTuple):
    path: str
    end: int
    size_bytes: int


class TaskOutput:
    def __init__(self, member: Member, uploads: Uploads, downloads: Downloads) -> None:
        self._member = member
        self._uploads = uploads
        self._downloads = downloads

    async def store(self, request: StoreOutput, who: Identity, deadline: float) -> StoredOutput:
        """Append to an attempt's copy. Idempotent. Raises Denied, NotFound, LimitReached, Unavailable."""
        member = self._member
        task: tasks.TaskDetail = await member.query_one(MEMBER, tasks.Show(request.id), deadline)
        kept = member.read_now(lambda db: queries.submission_of(db, task.id))
        names = [each.node for each in task.attempts if each.attempt == request.attempt]
        node = member.read_now(lambda db: find_agent(db, names[0])) if names else None
        if not (who.may_learn_secret or (node and node.id == who.name)):
            raise Denied("only the node that ran an attempt can store its output")
        folder = layout.logs_folder(kept.owner, task.id, request.attempt)
        if kept.origin:
            grants = member.read_now(partial(grants_for_results, origin=kept.origin))
            grants.require("write", "files", folder)
        parts = member.read_now(partial(_parts, folder, 0))
        start = parts[-1].end if parts else 0
        pieces = _from(start, request.start, request.pieces)
        end = start + sum(map(_size, pieces))
        old = list[_Part]()
        if not pieces and (not request.is_last or _is_complete(parts)):
            return StoredOutput(end)
        if parts and parts[-1].size_bytes < MIN_PART_BYTES:
            start, earlier = await self._load(parts[-1])
            pieces = earlier + pieces
            old = [parts.pop()]
        suffix = ".last" if request.is_last else ""
        path = f"{folder}/{end:015}{suffix}"
        cipher = _cipher(output_key(member.credentials.secrets[0]))
        content = bytes(cipher.encrypt(_encode((start, pieces)), path.encode()))
        source = BytesIO(content)
        root = folder.rsplit("/", 2)[0]
        spot = member.read_now(lambda db: find(db, root))
        room = rules_of(spot.chain).room_bytes
        used = spot.folder.size_bytes if spot.folder else 0
        if room is not None and used + len(content) > room:
            raise LimitReached(f"{root} may take only half of the room that its quota leaves")
        if not spot.folder:  # Dropped parts must not stay in the trash, where they have no limit.
            await self._uploads.submit(MEMBER, files.Mkdir(root, 0, keep_parents=False), files.Status)

        async def fill(buffer: memoryview) -> int:
            return source.readinto(buffer)

        await self._uploads.receive(MEMBER, UploadRequest(path=path, size_bytes=len(content)), fill)
        default_bytes = spec.LARGE_OUTPUT_BYTES if kept.spec.large_output else spec.DEFAULT_OUTPUT_BYTES
        oldest = end - (kept.spec.output_limit_bytes or default_bytes)
        for part in old + [each for each in parts if HEAD_BYTES < each.end < oldest]:
            with suppress(NotFound):
                await self._uploads.submit(MEMBER, files.Remove(part.path), files.Removed)
        return StoredOutput(end)

    async def read(self, request: ReadLogs, from_node: Callable[[], Awaitable[Logs]]) -> Logs:
        """A page from the node, or from the copy if that is complete or the node has lost the output."""
        try:
            kept = self._member.read_now(lambda db: queries.submission_of(db, request.id))
        except (NotFound, ValueError):
            return await from_node()
        assert request.attempt is not None
        folder = layout.logs_folder(kept.owner, request.id, request.attempt)
        listing = partial(_parts, folder, request.after if request.tail is None else 0)
        parts = self._member.read_now(listing)
        if _is_complete(parts):
            page = await self._page(request, parts)
            if page.ended or (page.pieces and all(each.data for each in page.pieces)):
                return page
        try:
            page = await from_node()
        except (NotFound, NodeDown) as error:
            if not (kept.keeps_logs or self._exists(folder.rpartition("/")[0])):
                advice = "output outlives its node only with --keep-logs, and room in its owner's quota"
                raise type(error)(f"{error.message}; {advice}") from error
            page = await self._page(request, self._member.read_now(listing))
            if not (page.pieces or page.ended):
                if parts:  # The task does not count as lost yet.
                    raise NodeDown(f"{error.message}; the stored output may be incomplete") from error
                raise
        if parts and (page.ended or page.pieces) and not any(each.data for each in page.pieces):
            copy = await self._page(request, parts)  # A node with a new disk may have the same name.
            return copy if any(each.data or each.is_locked for each in copy.pieces) else page
        return page

    def _exists(self, path: str) -> bool:
        spot = self._member.read_now(lambda db: find(db, path))
        return bool(spot.file or spot.folder)

    async def _page(self, request: ReadLogs, parts: list[_Part]) -> Logs:
        """Read a page of an attempt's output from the stored parts.

        If the attempt is over, a gap stands for the output that was never stored.
        """
        task = self._member.read_now(lambda db: queries.show(db, tasks.Show(request.id)))
        attempt = request.attempt or 0
        is_over = attempt < task.attempt or task.state not in {"assigned", "running"}
        position = request.after if request.tail is None else await self._tail(parts, request.tail)
        pieces = list[Piece]()
        room = PAGE_BYTES
        for part in parts:
            if part.end > position and room > 0:
                more = _from(position, *await self._load(part))
                pieces += more
                position = part.end
                room = room - sum(len(each.data) + 16 for each in more)
        if is_over and room > 0:
            if attempt == task.attempt and task.exit_code is not None and task.usage:
                pieces += _from(position, task.usage.output_bytes, ())
                position = max(position, task.usage.output_bytes)
            elif not _is_complete(parts) and position < BEYOND_END:
                pieces.append(Piece(0, "gap"))
                position = BEYOND_END
        ended = is_over and not pieces
        return Logs(id=task.id, attempt=attempt, node=request.node, pieces=pieces, next=position, ended=ended)

    async def _tail(self, parts: list[_Part], lines: int) -> int:
        """The position at which the last lines start."""
        before = parts[-1].end - 1 if parts else -1  # A trailing newline does not start another line.
        if not lines:
            return before + 1
        for part in reversed(parts):
            start = part.end
            for piece in reversed((await self._load(part))[1]):
                start -= _size(piece)
                at = max(0, before - start)
                before = min(before, start)
                while (at := piece.data.rfind(b"\n", 0, at)) >= 0:
                    if not (lines := lines - 1):
                        return start + at + 1
        return 0

    async def _load(self, part: _Part) -> tuple[int, list[Piece]]:
        """A part's start and pieces. A deleted one has none, and one that no key opens is a gap."""
        with suppress(NotFound):
            opened = self._member.read_now(lambda db: file_queries.open_file(db, files.Open(part.path)))
            content = self._downloads.peek(opened) or await self._downloads.read_small(opened)
            secrets = self._member.credentials.secrets
            for key in self._member.read_now(lambda db: readable_output_keys(db, secrets)):
                if plain := _cipher(key).decrypt(content, part.path.encode()):
                    return _decode(plain)
            return 0, [Piece(0, "gap", missing_bytes=part.end, is_locked=True)]
        return part.end, []


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, list[Piece]]).decode


def _cipher(key: bytes) -> Cipher:
    from raftos.backup.cipher import Cipher  # Slow to import.

    return Cipher(key)


def _parts(folder: str, position: int, db: sqlite3.Connection) -> list[_Part]:
    """The parts that end at or after a position."""
    entries: list[files.Entry] = []
    after: str | None = f"{position - 1:015}" if position else ""
    with suppress(NotFound, Conflict):
        while after is not None:
            page = file_queries.list_folder(db, files.List(folder, after))
            entries = entries + page.items
            after = page.next
    named = (each for each in entries if each.version and _NAME.fullmatch(each.name))
    own = (each for each in named if each.size_bytes <= CHUNK_BYTES)
    return [_Part(f"{folder}/{each.name}", int(each.name[:15]), each.size_bytes) for each in own]


def _is_complete(parts: list[_Part]) -> bool:
    """Return whether the parts include the last one of an attempt's output."""
    return bool(parts) and parts[-1].path.endswith(".last")


def _size(piece: Piece) -> int:
    """Return how many bytes of output a piece covers, including missing ones."""
    return len(piece.data) + piece.missing_bytes


def _from(position: int, start: int, pieces: Iterable[Piece]) -> list[Piece]:
    """The output from `position` on, given pieces that begin at `start`."""
    rest = [Piece(0, "gap", missing_bytes=start - position)] if start > position else []
    for piece in pieces:
        if (skip := max(0, position - start)) < _size(piece):
            missing_bytes = max(0, piece.missing_bytes - skip)
            rest.append(replace(piece, data=piece.data[skip:], missing_bytes=missing_bytes))
        start += _size(piece)
    return rest
