"""Runs one member's consensus driver on real files."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from raftos.config import Config, Voter
from raftos.consensus.base import Role
from raftos.consensus.driver import Driver
from raftos.consensus.journal import FileStorage, Journal, JournalIdentity
from raftos.consensus.snapshots import SnapshotStore
from raftos.consensus.startup import Opened, open_member
from raftos.state.command import encode_request, new_request_id
from raftos.state.domains.kv import Put
from raftos.state.machine import Machine


def config(folder: Path, *, others: Sequence[str] = (), heartbeat_ms: int = 20) -> Config:
    return Config(
        cluster="test",
        cluster_id="test",
        member_id="m1",
        name="n1",
        data_dir=str(folder),
        secret_file="unused",
        voters=tuple(Voter(name, name, "127.0.0.1:0", "http://127.0.0.1:0") for name in ("m1", *others)),
        peer_address="127.0.0.1:0",
        api_address="127.0.0.1:0",
        heartbeat_ms=heartbeat_ms,
        election_timeout_ms=5 * heartbeat_ms,
    )


def opened(folder: Path, kind: type[Machine] = Machine) -> Opened:
    """Open the journal, snapshots and state of member m1, with `kind` as the state machine class."""
    journal = Journal.open(FileStorage(folder / "journal"), JournalIdentity("test", "m1"))
    snapshots = SnapshotStore(FileStorage(folder / "snapshots"), "test")
    return open_member(journal, snapshots, folder / "state", lambda state: kind(state, cluster_id="test"))


@asynccontextmanager
async def leading(folder: Path, kind: type[Driver] = Driver) -> AsyncIterator[tuple[Driver, Machine]]:
    """Start a single-member cluster, and yield its driver and state machine once it leads."""
    parts = opened(folder)
    machine = parts.machine
    driver = kind(config(folder), (bytes(32),), parts)
    elected = asyncio.Event()
    driver.on_role(lambda role, _: elected.set() if role == Role.LEADER else None)
    await driver.start()
    try:
        await asyncio.wait_for(elected.wait(), 5)
        yield driver, machine
    finally:
        await driver.stop()
        machine.close()


def puts(driver: Driver, count: int, value: bytes = b"v") -> list[bytes]:
    time_ms = driver.cluster_time_ms()
    return [
        encode_request(new_request_id(time_ms), Put(key=f"key{number}", value=value))
        for number in range(count)
    ]
