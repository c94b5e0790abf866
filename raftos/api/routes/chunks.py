"""Routes for single chunks: `/v1/chunks/{hash}` for clients, and `/v1/stores/{hash}` between members.

A PUT to `/v1/chunks` succeeds once a majority of the replicas in the chunk's placement group have synced it.
`/v1/stores` writes to and reads from the disk of the member that receives the request.
"""

from __future__ import annotations

from contextlib import closing
from functools import partial
from typing import Annotated

import msgspec

from raftos.api.http.codec import parameters, typed
from raftos.api.http.connection import Request
from raftos.api.http.responses import Outlet, Response, StreamResponse, json_response
from raftos.chunks.content import CHUNK_BYTES, NAME_BYTES, HashMismatch
from raftos.errors import InvalidInput, NotReady, TooLarge
from raftos.files.manager import Files
from raftos.files.peers import CLIENT_READ
from raftos.files.pools import Loan
from raftos.files.spool import Receiver, Sender
from raftos.rpc.chunks import Stored
from raftos.state.domains.files import GROUPS

OCTETS = "application/octet-stream"


class Target(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of a chunk request: the chunk's placement group."""

    group: Annotated[int, msgspec.Meta(ge=0, lt=GROUPS)]


def name_in(request: Request) -> bytes:
    """Parse the chunk hash at the end of the request's path. Raises InvalidInput."""
    try:
        name = bytes.fromhex(request.path.rpartition("/")[2])
    except ValueError:
        name = b""
    if len(name) != NAME_BYTES:
        raise InvalidInput(
            f"the path must end with the BLAKE3 hash of the chunk, {2 * NAME_BYTES} hexadecimal digits"
        )
    return name


class ChunkRoutes:
    def __init__(self, files: Files) -> None:
        self._files = files

    async def send(self, request: Request) -> Response:
        """Receive a chunk from a client, and store it on a quorum of its placement group."""
        name = name_in(request)
        group = typed(parameters(request.query), Target, from_text=True).group
        with closing(Loan(self._files.store.from_clients)) as loan:
            size_bytes = await self._receive(request, loan)
            if await self._files.store.name_of(loan.buffer[:size_bytes]) != name:
                raise HashMismatch(f"the received data does not match chunk {name.hex()}; retry the upload")
            await self._files.quorum_writer.keep(group, name, loan.buffer, size_bytes)
        return json_response(Stored(1))

    async def keep(self, request: Request) -> Response:
        """Receive a chunk from another member, and store it on this member's disk."""
        name = name_in(request)
        with closing(Loan(self._files.store.from_members)) as loan:
            size_bytes = await self._receive(request, loan)
            await self._files.store.keep(name, loan.buffer, size_bytes)
        return json_response(Stored(1))

    async def _receive(self, request: Request, loan: Loan) -> int:
        """Read a request's chunk into a borrowed buffer, and return its size. Raises TooLarge."""
        intake = request.intake
        assert intake is not None
        if intake.size_bytes is None or not 0 < intake.size_bytes <= CHUNK_BYTES:
            raise TooLarge(f"a chunk must have 1 to {CHUNK_BYTES} bytes, and a Content-Length")
        return await Receiver(self._files.store, intake.fill, intake.inflow).receive(loan)

    async def read(self, request: Request) -> Response:
        """Send a chunk from this member's disk or, with `?group=`, from any member that has it."""
        store = self._files.store
        name = name_in(request)
        relay = typed(parameters(request.query), Target, from_text=True) if request.query else None
        # A read that is relayed to other members uses a separate buffer pool. Otherwise members could
        # deadlock, each holding the buffers that the other's request needs.
        loan = Loan(store.to_members if relay is None else store.to_readers)
        try:
            read = store.read if relay is None else partial(self._files.downloads.read, relay.group)
            for_client = CLIENT_READ.encode() in request.headers
            loan.content = memoryview(await read(name, await loan.take(), for_client=for_client))
        except BaseException:
            loan.close()
            raise

        async def run(outlet: Outlet) -> None:
            try:
                await Sender(store, outlet).send(loan)
            except NotReady as error:
                raise ConnectionResetError(error.message) from error

        return StreamResponse(200, b"", OCTETS, run=run, size_bytes=len(loan.content), close=loan.close)
