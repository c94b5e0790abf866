"""Renews the leases of running tasks while their daemon restarts.

    keeper -- says what runs, and when the daemon's connection ends --> stand-in -- sync --> cluster
       ^---------------------------- covers what the answers cover ---------|

A daemon that is killed or upgraded needs a while to be back, on a busy machine longer than a lease lasts. So
this small process takes its place, which knows the cluster and nothing else: it says which commands run, and
passes on for how long they may. It takes nothing on and reports no end: both wait for the daemon. After
`MOST_S` it gives up, and the leases end. The keeper starts it for commands that run for longer than a moment,
before it is needed, as that takes long on a busy machine too.

The rules of leases (`raftos/rpc/agents.py`) are kept as by the daemon itself: to the cluster it is the
same agent. A daemon that is paused or cut off is not away: its connection to the keeper is still there.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

import msgspec

from raftos.agent.attempts import GRACE_S, Allocation, attempt_of, run_of
from raftos.agent.exec import EXEC_PREFIX
from raftos.agent.supervisor.run import boot_s
from raftos.agent.supervisor_client import MAX_LINE_BYTES, Away, Ended, Running, connect, decode_event
from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.errors import RaftosError
from raftos.rpc.agents import SYNC, Sync, Told

MOST_S = 10.0
"""How long a daemon may be away."""
EVERY_S = 0.5
ANSWER_S = 1.0
IDLE_S = 10.0
"""How long it stays when nothing runs any more."""


class Part(msgspec.Struct, frozen=True):
    """All that a stand-in has to know: whose place it takes, and the way to the cluster."""

    agent: str
    access: Target


class LeaseRenewer:
    def __init__(self, part: Part, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._part = part
        self._reader = reader
        self._writer = writer
        self._runs: dict[str, Allocation] = {}
        self._until_s = 0.0
        """When it gives up; 0 while the daemon is there."""
        self._news = asyncio.Event()

    async def run(self) -> None:
        """Be ready, and renew when it is needed; until there is no keeper, or nothing for it to keep."""
        self._writer.write(b'{"do":"stand_in"}\n')
        listening = asyncio.create_task(self._listen())
        core = Core(self._part.access, timeout_s=ANSWER_S, attempt_timeout_s=ANSWER_S / 2)
        try:
            while not listening.done():
                is_needed = bool(self._runs) and boot_s() < self._until_s
                if is_needed:
                    await self._renew(core)
                self._news.clear()
                try:
                    async with asyncio.timeout(EVERY_S if is_needed else IDLE_S):
                        await self._news.wait()
                except TimeoutError:
                    if not self._runs:
                        break
        finally:
            listening.cancel()
            self._writer.close()
            await core.close()

    async def _listen(self) -> None:
        while line := await self._reader.readline():
            event = decode_event(line)
            if isinstance(event, Running) and not event.run.startswith(EXEC_PREFIX):
                self._runs[event.run] = msgspec.convert(event.note, Allocation)
            elif isinstance(event, Ended):
                self._runs.pop(event.run, None)
            elif isinstance(event, Away):
                self._until_s = boot_s() + MOST_S if event.away else 0.0
                self._news.set()
        self._news.set()

    async def _renew(self, core: Core) -> None:
        sync = Sync(agent=self._part.agent, held=tuple(map(attempt_of, self._runs)))
        sent_s = boot_s()
        with suppress(RaftosError):  # The next one may come through, and until then the lease holds.
            self._pass_on(await core.ask(SYNC, sync), sent_s)

    def _pass_on(self, told: Told, sent_s: float) -> None:
        stopped = {run_of(each.task, each.attempt): each.cancelled for each in told.stop}
        leases = {
            run: sent_s + max(told.lease_ms / 1000, taken.lease_s)
            for run, taken in self._runs.items()
            if told.lease_ms and run not in stopped
        }
        messages: list[dict[str, object]] = [{"do": "cover", "runs": leases}]
        for run, cancelled in stopped.items():
            messages.append({"do": "stop", "run": run, "grace_s": GRACE_S if cancelled else 0.0})
        self._writer.write(b"".join(msgspec.json.encode(message) + b"\n" for message in messages))


async def stand_in(folder: Path, part: Part) -> None:
    """Take the place of the daemon at the keeper of a folder. Raises OSError if there is none."""
    reader, writer = await asyncio.open_unix_connection(sock=connect(folder), limit=MAX_LINE_BYTES)
    await LeaseRenewer(part, reader, writer).run()


if __name__ == "__main__":
    with suppress(OSError):
        asyncio.run(stand_in(Path(), msgspec.json.decode(sys.stdin.buffer.read(), type=Part)))
