"""A load generator that writes continuously through the SDK, and reports errors and lost writes.

    python -m tests.deploy.writing IN_FLIGHT [--mixed [NAME]]

It finds the cluster through RAFTOS_ENDPOINTS. Each writer increments its own key. When stdin closes, the
program reads all keys and prints one JSON object with the number of acknowledged writes, the errors, the
longest time in ms without an acknowledgement, and the keys that lost an acknowledged write.
With `--mixed` it also writes files and chat messages, to a new folder and room NAME (default: writers).
"""

from __future__ import annotations

import asyncio
import io
import json
import sys
import time

from raftos.client import AsyncClient
from raftos.errors import Unavailable


class Writing:
    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._is_over = False
        self._last_s = time.monotonic()
        self.longest_s = 0.0
        self.writes = 0
        self.errors: list[str] = []
        self.acknowledged: dict[str, int] = {}

    async def write(self, key: str) -> None:
        number = 0
        while not self._is_over:
            number += 1
            try:
                await self._client.kv.put(key, str(number))
            except Unavailable as error:  # Any other error is a bug, and stops the program.
                self.errors.append(f"{type(error).__name__}: {error.message}")
                continue
            now_s = time.monotonic()
            self.longest_s = max(self.longest_s, now_s - self._last_s)
            self._last_s = now_s
            self.writes += 1
            self.acknowledged[key] = number

    async def run(self, in_flight: int) -> None:
        """Write until stdin ends."""
        async with asyncio.TaskGroup() as group:
            for number in range(in_flight):
                group.create_task(self.write(f"writer/{number}"))
            while not self.acknowledged:  # noqa: ASYNC110 - waits for the first write
                await asyncio.sleep(0.01)
            self.longest_s = 0.0
            print("begun", flush=True)
            await asyncio.to_thread(sys.stdin.read)
            self._is_over = True

    async def lost(self) -> list[str]:
        """Return the keys whose stored number is lower than their last acknowledged one."""
        return [
            key
            for key, number in self.acknowledged.items()
            if int((await self._client.kv.get(key)).value) < number
        ]


class MixedWriting(Writing):
    """The first writer adds files and chat messages instead, and stops the program on any error."""

    _rounds = 0
    _name = sys.argv[3] if sys.argv[3:] else "writers"

    async def write(self, key: str) -> None:
        if key != "writer/0":
            await super().write(key)
            return
        await self._client.chat.create(self._name)
        while not self._is_over:
            await self._client.files.put(f"/{self._name}/{self._rounds}", b"%d " % self._rounds * 20_000)
            await self._client.chat.send(self._name, str(self._rounds))
            self._rounds += 1
            await asyncio.sleep(0.2)

    async def lost(self) -> list[str]:
        lost = await super().lost()
        messages = [int(each.text) async for each in self._client.chat.history(self._name, since=0)]
        if messages != list(range(self._rounds)):
            lost.append("chat")
        for number in range(self._rounds):
            await self._client.files.get(path := f"/{self._name}/{number}", content := io.BytesIO())
            if content.getvalue() != b"%d " % number * 20_000:
                lost.append(path)
        return lost


async def main(in_flight: int) -> None:
    async with AsyncClient(timeout_s=60) as client:
        writing = (MixedWriting if "--mixed" in sys.argv else Writing)(client)
        await writing.run(in_flight)
        found = {
            "writes": writing.writes,
            "errors": writing.errors,
            "longest_ms": int(writing.longest_s * 1000),
            "lost": await writing.lost(),
        }
        print(json.dumps(found))


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
