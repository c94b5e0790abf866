"""Runs the snapshot manager of a leader or a follower."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, Self

import msgspec

from raftos.config import Config
from raftos.consensus.configuration import Configuration
from raftos.consensus.driver import Driver
from raftos.consensus.journal import Journal
from raftos.consensus.raft.messages import Message
from raftos.consensus.raft.replica import RaftReplica
from raftos.consensus.snapshots import SnapshotStore, Stored
from raftos.consensus.snapshots.manager import Policy, SnapshotManager
from raftos.consensus.startup import Opened
from raftos.errors import RaftosError
from raftos.state.machine import Machine
from tests.unit.consensus import data_folders
from tests.unit.consensus.driver_harness import config, opened, puts

KIB = 1024


class Running:
    """A running single-member cluster that creates a snapshot after every 64 KiB of log."""

    def __init__(self, folder: Path, **settings: int) -> None:
        self.config: Config = msgspec.structs.replace(
            config(folder), **({"snapshot_log_bytes": 64 * KIB, "snapshot_keep": 2} | settings)
        )
        self.folder = folder

    async def __aenter__(self) -> Self:
        self.folder.mkdir(exist_ok=True)
        self.parts = opened(self.folder)
        # Small segments, so that compaction has something to delete.
        self.parts.journal._segment_bytes = 16 * KIB
        self.driver = Driver(self.config, (bytes(32),), self.parts)
        await self.driver.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.driver.stop()
        self.parts.machine.close()

    @property
    def snapshots(self) -> SnapshotStore:
        return self.parts.snapshots

    async def write(self, count: int, size_bytes: int = KIB) -> None:
        for request in puts(self.driver, count, bytes(size_bytes)):
            await self.driver.propose([request], time.monotonic() + 5)


def run(scenario: Coroutine[Any, Any, None]) -> None:
    asyncio.run(scenario)


def replica_of(journal: Journal, applied_index: int = 0) -> RaftReplica:
    """Return the replica of member a in a cluster of three."""
    return RaftReplica(
        member_id="a",
        configuration=Configuration.of("abc"),
        journal=journal,
        applied_index=applied_index,
        time_ms=0,
        wall_ms=0,
        now=0.0,
        random=Random(0),
    )


class SynchronousIo:
    """A `SnapshotIo` that runs every job synchronously."""

    def __init__(self, machine: Machine, replica: RaftReplica) -> None:
        self._machine, self._replica = machine, replica
        self.removed: list[str] = []

    def work(self, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        try:
            value = job()
        except RaftosError as error:
            value = error
        done(value)

    def restore_state(self, path: Path, stored: Stored) -> None:
        self._machine.replace(path)
        header = stored.header
        self._replica.install(0.0, header.index, header.term, header.configuration, self._machine.time_ms)

    def send(self, peer: str, generation: int, message: Message) -> None: ...

    def remove_segments(self, names: list[str]) -> None:
        self.removed += names

    def now(self) -> float:
        return 0.0


@contextmanager
def following(folder: Path) -> Iterator[tuple[Opened, SnapshotManager, SynchronousIo]]:
    """Yield a follower's data, its snapshot manager and its synchronous `SnapshotIo`."""
    with data_folders.opened(folder) as parts:
        replica = replica_of(parts.journal, parts.machine.applied_index)
        world, policy = SynchronousIo(parts.machine, replica), Policy(keep=2)
        yield (
            parts,
            SnapshotManager(world, parts.snapshots, parts.journal, parts.machine, replica, policy),
            world,
        )


@contextmanager
def trimming(folder: Path) -> Iterator[tuple[Opened, SnapshotManager, SynchronousIo]]:
    """Like `following`, but with small segments and no log tail retained after compaction."""
    with data_folders.opened(folder) as parts:
        data_folders.fill(parts, 1)
    with following(folder) as (parts, manager, world):
        parts.journal._segment_bytes = KIB
        manager._policy = Policy(log_bytes=0)
        yield parts, manager, world
