"""Serves `inodes.write`: claims and stores chunks for a client, and commits them. A retry is safe."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from raftos.chunks.content import CHUNK_BYTES, name_of
from raftos.client.files.bundler import Chunk
from raftos.errors import Conflict, InvalidInput, NotFound, RaftosError, Unavailable
from raftos.files.groups import Groups, checked
from raftos.files.upload import Uploads, is_small
from raftos.member.member import Member
from raftos.member.requests.proposer import Write
from raftos.rpc.base import MEMBER, Identity
from raftos.rpc.chunks import check_contents, check_hashes, check_room
from raftos.rpc.inodes import WriteInode
from raftos.state.command import REQUEST_ID_BYTES
from raftos.state.domains import files, inodes
from raftos.state.domains.files.apply_multipart import begun
from raftos.state.domains.files.queries import claimed_segment
from raftos.state.limits import check_number

EARLIER_CLAIM_S = 0.5
"""How long a request waits for one that it has overtaken. Short, because its body holds shared memory."""


def _whole_small_file(request: WriteInode) -> Chunk | None:
    """Return the only chunk if the request carries a whole small file, or else None."""
    size_bytes = request.save.size_bytes
    sizes = list(map(len, request.contents))
    if request.segment or request.sent or sizes != [size_bytes] or not is_small(size_bytes):
        return None
    chunk = Chunk(name_of(request.contents[0]), memoryview(request.contents[0]))
    return chunk if request.hashes == [chunk.name] else None


class InodeWrites:
    def __init__(self, member: Member, groups: Groups, uploads: Uploads) -> None:
        self._member = member
        self._groups = groups
        self._uploads = uploads
        self._next_claim = asyncio.Event()
        """Set, and replaced, whenever a request has claimed its chunks."""

    async def write(self, request: WriteInode, who: Identity, deadline: float) -> inodes.InodeResult:
        """Store a request's chunks, and commit the file if the request has an id."""
        save = checked(request.save)
        check_hashes(request.hashes)
        check_contents(request.contents, CHUNK_BYTES)
        check_number("segment", request.segment, 0, files.MAX_SEGMENTS - 1)
        if len(request.request_id) not in {0, REQUEST_ID_BYTES}:
            raise InvalidInput(f"a request id has {REQUEST_ID_BYTES} bytes")
        if not request.request_id:
            check_room(await self._groups.ask(files.Policy(save.path)), save.size_bytes)
            await self._stage(request, who, deadline)
            return inodes.InodeResult()
        request_id = request.request_id
        if chunk := _whole_small_file(request):
            group = await self._uploads.group_for(save.path)
            claim = checked(files.ClaimMany(save.upload, group, (chunk.name,), (save.size_bytes,)))
            claims = await self._uploads.store_new([chunk], claim, is_file=True)
            with suppress(NotFound):  # The claim was rejected, in this attempt or an earlier one.
                return await self._commit(request, who, deadline, request_id, claims)
            # That id keeps its rejection, so every retry derives the same second one.
            request_id = request_id[:9] + name_of(request_id)[:7]
        return await self._commit(request, who, deadline, request_id)

    async def _commit(
        self,
        request: WriteInode,
        who: Identity,
        deadline: float,
        request_id: bytes,
        claims: Sequence[Write] = (),
    ) -> inodes.InodeResult:
        """Store the chunks unless `claims` covers them, and commit. A rejection abandons the upload."""
        save = request.save
        if not claims:
            # If the base version is gone, the commit conflicts, or returns an earlier attempt's result.
            with suppress(NotFound):
                await self._stage(request, who, deadline)
        try:
            return await self._uploads.submit(who, save, inodes.InodeResult, request_id, claims)
        except RaftosError as error:
            if save.upload and not isinstance(error, Unavailable | NotFound):
                await self._member.consensus.read_barrier(deadline)
                # The id of a multipart upload is no secret, so it may be another user's.
                if not self._member.read_now(lambda db: begun(db, save.upload)):
                    self._uploads.abandon(save.upload)
            raise

    async def _stage(self, request: WriteInode, who: Identity, deadline: float) -> None:
        """Claim a segment's chunks, and store those in the request on a majority of their replicas."""
        if not (hashes := request.hashes):
            return
        save = request.save
        given = {name_of(each): memoryview(each) for each in request.contents}
        sizes = {name: len(data) for name, data in given.items()}
        if request.sent:
            sizes |= {
                name: size_bytes for name, _, size_bytes in await self._earlier_chunks(request, deadline)
            }
        if save.base and not sizes.keys() >= set(hashes):
            query = inodes.GetLayout(save.path, save.base)
            base = await self._member.query_one(who, query, deadline)
            assert isinstance(base, inodes.ChunkLayout)
            sizes |= zip(base.hashes, base.sizes, strict=True)
        if not sizes.keys() >= set(hashes) >= given.keys():
            raise Conflict(
                "the hashes match neither the contents nor the base version; upload the file again"
            )
        each_bytes = [sizes[name] for name in hashes]
        claim = files.Claim.of(
            save.upload,
            request.segment,
            await self._uploads.group_for(save.path),
            hashes,
            each_bytes,
            request.sent,
        )
        group_of = await self._claim(request, checked(claim), deadline)
        small = [Chunk(name, data) for name, data in given.items() if is_small(len(data))]
        claimed = files.ClaimedMany([group_of[each.name] for each in small], [False] * len(small))
        await self._uploads.spread(small, claimed)
        for name, data in given.items():
            if not is_small(len(data)):
                async with self._uploads.store.from_clients.buffer() as buffer:
                    buffer[: len(data)] = data
                    await self._uploads.keep(group_of[name], name, buffer, len(data))

    async def _claimed(self, request: WriteInode, deadline: float) -> list[tuple[bytes, int, int]]:
        """Return the hash, group and size of each chunk that the request's segment has."""
        await self._member.consensus.read_barrier(deadline)
        return self._member.read_now(lambda db: claimed_segment(db, request.save.upload, request.segment))

    async def _earlier_chunks(self, request: WriteInode, deadline: float) -> list[tuple[bytes, int, int]]:
        """Return the segment's chunks, once the client's earlier requests have claimed theirs."""
        until_s = asyncio.get_running_loop().time() + EARLIER_CLAIM_S
        while True:
            next_claim = self._next_claim
            claimed = await self._claimed(request, deadline)
            if len(claimed) >= request.sent:
                return claimed
            try:
                async with asyncio.timeout_at(until_s):
                    await next_claim.wait()
            except TimeoutError:
                raise Conflict(
                    "the earlier chunks of this upload have expired or not arrived; upload the file again"
                ) from None

    async def _claim(self, request: WriteInode, claim: files.Claim, deadline: float) -> dict[bytes, int]:
        """Claim a request's chunks, and return their placement groups by hash."""
        try:
            claimed = await self._uploads.submit(MEMBER, claim, files.Claimed)
        except Conflict:
            # A retry may arrive after later requests have extended the segment.
            earlier = (await self._claimed(request, deadline))[: len(request.hashes)]
            if [name for name, _, _ in earlier] != request.hashes:
                raise
            return {name: group for name, group, _ in earlier}
        self._next_claim.set()
        self._next_claim = asyncio.Event()
        return dict(zip(request.hashes, claimed.groups, strict=True))
