"""Sends the chunks that the cluster lacks, and batches small ones.

All uploads of a client share one sender. While some requests are under way, the chunks of everybody else
gather, and go with the next one.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Sequence
from itertools import islice
from typing import Any, NamedTuple, TypeVar

import msgspec

from raftos.client.core import Core
from raftos.client.files.bundler import Bundler, Chunk
from raftos.client.files.whole_file import put_whole
from raftos.client.http.bulk import Block
from raftos.client.http.pool import Attempts
from raftos.errors import Denied, RaftosError
from raftos.rpc.chunks import (
    CHOOSE,
    LACKING,
    MAX_TOGETHER_BYTES,
    STORE,
    ChooseGroup,
    FindLacking,
    Store,
    check_room,
)
from raftos.state.command import Command
from raftos.state.domains.files import (
    MAX_CHUNKS,
    Attributes,
    ClaimedMany,
    Policies,
    Policy,
    SetAttributes,
    Written,
)

_decode_policies = msgspec.msgpack.Decoder(Policies).decode

Value = TypeVar("Value")

FLIGHTS = 4
SMALL_BYTES = 256 * 1024
"""Shorter chunks go together."""
SAME_GROUP_S = 2.0
"""How long files with as many copies go to the group that was chosen for the first of them: so they travel
together."""


class _Waiting(NamedTuple):
    chunk: Chunk
    sent: asyncio.Future[int]


class Sender:
    """The way to the members for all uploads of one client."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._waiting: defaultdict[int, dict[int, _Waiting]] = defaultdict(dict)
        """By group, in the order in which they came."""
        self._number = 0
        self._flights: set[asyncio.Task[None]] = set()
        self._puts = asyncio.Semaphore(FLIGHTS)
        self._known: dict[tuple[str, str], tuple[float, asyncio.Future[int]]] = {}
        self.bundler = Bundler(self)
        """The way of short files."""
        self.is_restricted = False
        """Whether a policy has denied access to chunks, so that files are sent whole."""
        core.closes(self)

    async def aclose(self) -> None:
        """Give up what is under way."""
        self._waiting.clear()
        for flight in self._flights:
            flight.cancel()
        await asyncio.gather(self.bundler.close(), *self._flights, return_exceptions=True)

    async def group_for(self, path: str) -> int:
        """The placement group for an upload to a path. Raises RaftosError."""
        folder = path.rpartition("/")[0] or "/"
        copies = await self._remembered(("copies", folder), lambda: self._copies(folder))
        return await self._remembered(("group", str(copies)), lambda: self._choose(path))

    async def prepare(self, path: str, size_bytes: int | None = None) -> int:
        """Check that a file fits, and return the cluster's feature level. Raises Conflict, LimitReached."""
        try:
            policy = await self._core.query(Policy(path), _decode_policies)
        except Denied:  # The upload itself names the missing write grant.
            return 0
        check_room(policy, size_bytes or 0)
        return policy.level

    async def check_writable(self, path: str) -> None:
        """Raises Denied, naming the missing role or grant."""
        await self._choose(path)

    async def put_whole(
        self, path: str, content: Block, sha256: str, expect_version: int | None, attributes: Attributes
    ) -> Written:
        """Write a file without claiming its chunks. Raises RaftosError."""
        async with self._puts:
            written = await put_whole(self._core, path, content, sha256, expect_version)
        self.is_restricted = True
        if attributes != Attributes():
            await self.set_attributes(path, written.version, attributes)
        return written

    async def set_attributes(self, path: str, version: int, attributes: Attributes) -> None:
        """`version` is 0 for a folder. Raises NotFound, Conflict."""
        command = SetAttributes(path, version, attributes.mode, attributes.mtime_ns)
        await self._core.command(command, lambda _: None)

    async def _copies(self, folder: str) -> int:
        return (await self._core.query(Policy(folder), _decode_policies)).copies

    async def _choose(self, path: str) -> int:
        return (await self._core.ask(CHOOSE, ChooseGroup(path))).group

    async def _remembered(self, about: tuple[str, str], ask: Callable[[], Coroutine[Any, Any, int]]) -> int:
        """An answer of the last moments, or one that is asked for once, whoever needs it meanwhile."""
        now_s = time.monotonic()
        until_s, answer = self._known.get(about, (0.0, None))
        if answer is None or now_s >= until_s:
            if len(self._known) > MAX_CHUNKS:
                self._known.clear()
            answer = asyncio.ensure_future(ask())
            self._known[about] = (now_s + SAME_GROUP_S, answer)
        try:
            return await asyncio.shield(answer)
        except RaftosError:
            self._known.pop(about, None)
            raise

    def forget_groups(self) -> None:
        """Have groups chosen anew: a policy has changed, or a group cannot be reached."""
        self._known.clear()

    async def send(self, chunks: Sequence[Chunk], groups: Sequence[int]) -> int:
        """Have chunks synced by a majority of their holders; how many bytes had to travel.

        Raises RaftosError.
        """
        loop = asyncio.get_running_loop()
        futures = []
        for chunk, group in zip(chunks, groups, strict=True):
            self._number += 1
            futures.append(loop.create_future())
            self._waiting[group][self._number] = _Waiting(chunk, futures[-1])
        self._depart()
        return sum(await asyncio.gather(*futures))

    # Bundles (`files/bundler.py`)

    async def submit(self, _who: None, command: Command, answer: type[Value]) -> Value:
        return await self._core.command(command, lambda raw: msgspec.msgpack.decode(raw, type=answer))

    async def spread(self, chunks: Sequence[Chunk], claimed: ClaimedMany) -> list[int]:
        """Send what is new to the cluster without asking who has it; the bytes of each that were sent."""
        new: defaultdict[int, dict[bytes, memoryview]] = defaultdict(dict)
        sent: dict[bytes, int] = {}

        async def send_lacking(chunk: Chunk, group: int) -> None:
            sent[chunk.name] = await self.send([chunk], [group])

        works: list[Coroutine[Any, Any, object]] = []
        for chunk, group, stored in zip(chunks, claimed.groups, claimed.stored, strict=True):
            if stored:
                works.append(send_lacking(chunk, group))
            else:
                new[group][chunk.name] = chunk.data
                sent[chunk.name] = len(chunk.data)
        works += [self._store(group, list(contents.values())) for group, contents in new.items()]
        await _all(works)
        return [sent.pop(chunk.name, 0) for chunk in chunks]

    async def _store(self, group: int, contents: Sequence[memoryview]) -> None:
        """Send short chunks, many in a request."""
        works = [self._core.ask(STORE, Store(group, batch)) for batch in _batches(contents)]
        await _all(works)

    def _depart(self) -> None:
        """Begin a flight for what waits, unless enough are under way: then more gathers."""
        while self._waiting and len(self._flights) < FLIGHTS:
            group = next(iter(self._waiting))
            line = self._waiting[group]
            taken = [line.pop(number) for number in list(islice(line, MAX_CHUNKS))]
            if not line:
                del self._waiting[group]
            flight = asyncio.create_task(self._fly(group, taken))
            self._flights.add(flight)
            flight.add_done_callback(self._landed)

    def _landed(self, flight: asyncio.Task[None]) -> None:
        self._flights.discard(flight)
        self._depart()

    async def _fly(self, group: int, taken: list[_Waiting]) -> None:
        try:
            sent = await self._send_missing(group, {each.chunk.name: each.chunk.data for each in taken})
        except BaseException as error:  # It is raised where each upload waits.
            failure = (
                error if isinstance(error, RaftosError) else RaftosError(f"the upload failed: {error!r}")
            )
            for each in taken:
                if not each.sent.done():
                    each.sent.set_exception(failure)
            if isinstance(error, asyncio.CancelledError):
                raise
            return
        for each in taken:
            if not each.sent.done():
                each.sent.set_result(sent.pop(each.chunk.name, 0))

    async def _send_missing(self, group: int, contents: dict[bytes, memoryview]) -> dict[bytes, int]:
        """Send the chunks that too few holders have; the bytes of each."""
        answer = await self._core.ask(LACKING, FindLacking(group, list(contents)))
        lacking = {name: contents[name] for name in answer.hashes}
        small = [data for data in lacking.values() if len(data) <= SMALL_BYTES]
        large = {name: data for name, data in lacking.items() if len(data) > SMALL_BYTES}
        await _all(
            [self._store(group, small), *(self._put(group, name, data) for name, data in large.items())]
        )
        return {name: len(data) for name, data in lacking.items()}

    async def _put(self, group: int, name: bytes, data: memoryview) -> None:
        """Send one chunk, to another member after a failure: stored twice it is stored once."""
        async with self._puts:
            pool, timeout_s = self._core.open_pool(), self._core.timeout_s
            attempts, failures = Attempts(deadline=time.monotonic() + timeout_s, may_write=False), 0
            while attempts.worth_an_attempt():
                endpoint = pool.pick()
                try:
                    path = f"/v1/chunks/{name.hex()}?group={group}"
                    async with pool.exchange(endpoint, "PUT", path, data) as reply:
                        await reply.answer()
                except RaftosError as error:
                    pool.learn(endpoint, error)
                    if not error.retryable:
                        raise
                    attempts.failed(error)
                else:
                    pool.learn(endpoint, None)
                    return
                failures += 1
                await pool.pause(failures)
            raise attempts.verdict(f"within {timeout_s:g} s")


async def _all(works: Sequence[Coroutine[Any, Any, object]]) -> None:
    """Await all of them; when one fails, the others are given up."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _batches(contents: Sequence[memoryview]) -> list[list[bytes]]:
    """Short chunks in requests of up to 3 MiB."""
    batches: list[list[bytes]] = []
    room = 0
    for data in contents:
        if len(data) > room:
            batches.append([])
            room = MAX_TOGETHER_BYTES
        batches[-1].append(bytes(data))
        room -= len(data)
    return batches
