"""A client's watch, mirror and chat follower, which must neither stall nor go back."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

KEY = "followed"
ROOM = "room"


async def prepare(client):
    await client.chat.create(ROOM)
    await client.kv.increment(KEY)


async def publish(client):
    """Return the key's new version, which is also its value, and the sequence of a new message."""
    version, posted = await asyncio.gather(client.kv.increment(KEY), client.chat.send(ROOM, "x", sender="a"))
    return version, posted.sequence


class Followers:
    def __init__(self, runtime):
        self._require = runtime.require
        self._watched = 0
        self._mirrored = 0
        self._sequence = 0

    @asynccontextmanager
    async def running(self, client):
        async with client.kv.mirror(KEY, on_change=self._on_change) as mirror, asyncio.TaskGroup() as group:
            self._mirrored = int(mirror[KEY])
            tasks = [group.create_task(self._watch(client)), group.create_task(self._follow(client))]
            yield self
            for task in tasks:
                task.cancel()

    async def receive(self, version, sequence):
        while min(self._watched, self._mirrored) < version or self._sequence < sequence:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    def _on_change(self, _key, value):
        self._require(int(value) > self._mirrored, f"a mirror went from {self._mirrored} to {value}")
        self._mirrored = int(value)

    async def _watch(self, client):
        async for change in client.kv.watch(KEY, since=0):
            self._watched += 1
            self._require(change.version == self._watched, f"change {self._watched} of a watch is {change}")

    async def _follow(self, client):
        async for message in client.chat.follow(ROOM, since=0):
            self._sequence += 1
            self._require(message.sequence == self._sequence, f"message {self._sequence} is {message}")
