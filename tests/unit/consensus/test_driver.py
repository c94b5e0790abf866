"""The consensus driver of one member, with real files, a real state machine and a shared event loop."""

from __future__ import annotations

import asyncio
import errno
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, MutableMapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

import msgspec
import pytest
import structlog
import uvloop

from raftos.consensus import disk
from raftos.consensus.base import Role
from raftos.consensus.calls import merge_results
from raftos.consensus.configuration import Configuration, Peer, Standing, encode
from raftos.consensus.driver import Driver
from raftos.consensus.journal import FileStorage, Journal, JournalIdentity
from raftos.consensus.raft import messages
from raftos.consensus.raft.core import Frame
from raftos.consensus.raft.guard import NO_OP
from raftos.consensus.raft.messages import Acknowledged, Answered, Append
from raftos.consensus.raft.proposals import MAX_BATCH_REQUESTS
from raftos.consensus.snapshots import Header, SnapshotStore, Stored, pieces_of
from raftos.consensus.startup import open_member
from raftos.errors import NoQuorum, NotReady, OutcomeUnknown
from raftos.state.command import encode_entry, encode_request, is_ok, new_request_id
from raftos.state.domains.kv import Put
from raftos.state.machine import Machine
from tests.unit.consensus.driver_harness import config, leading, opened, puts
from tests.unit.consensus.wire import DEEPLY_NESTED_FRAME

APPLY_S = 0.02


class SlowMachine(Machine):
    """A state machine that takes APPLY_S per batch, as on a slow disk."""

    def apply(self, entries: Sequence[tuple[int, bytes]]) -> list[list[bytes]]:
        time.sleep(APPLY_S)
        return super().apply(entries)


class CountingDriver(Driver):
    """A driver that counts its ticks in `looks`."""

    looks = 0

    def _tick(self) -> None:
        self.looks += 1
        super()._tick()


Notes = asyncio.Queue[str]
"""A queue of descriptions of applied entries and acknowledgements, in order."""


class NotingMachine(Machine):
    """A state machine that records each applied index in `notes`."""

    notes: Notes

    def apply(self, entries: Sequence[tuple[int, bytes]]) -> list[list[bytes]]:
        for index, _ in entries:
            self.notes.put_nowait(f"applied {index}")
        return super().apply(entries)


class NotingDriver(Driver):
    """A driver that records its acknowledgements in `notes` instead of sending them."""

    notes: Notes

    def _send(self, frames: list[Frame]) -> None:
        for _, _, message in frames:
            if isinstance(message, Acknowledged):
                self.notes.put_nowait(f"acknowledged {message.next_index - 1}")


@asynccontextmanager
async def following(folder: Path) -> AsyncIterator[tuple[Callable[[Append], None], Notes]]:
    """Start a follower with long timeouts. Yields a function that delivers an append, and the notes."""
    notes: Notes = asyncio.Queue()
    parts = opened(folder, NotingMachine)
    machine = cast("NotingMachine", parts.machine)
    driver = NotingDriver(config(folder, others=("m2", "m3"), heartbeat_ms=4_000), (bytes(32),), parts)
    machine.notes = driver.notes = notes
    await driver.start()
    driver.linked("m2", 1)
    try:
        yield lambda append: driver.received("m2", 1, [messages.encode(append)]), notes
    finally:
        await driver.stop()
        machine.close()


def entry(index: int, commit_index: int) -> Append:
    return Append(1, commit_index, index - 1, 1 if index > 2 else 0, [(bytes([NO_OP]), index, 1)])


async def longest_pause_s(until: Callable[[], bool]) -> float:
    """Measure the longest stall of the event loop until `until()` is true."""
    longest = 0.0
    while not until():
        began = time.monotonic()
        await asyncio.sleep(0.001)
        longest = max(longest, time.monotonic() - began)
    return longest


def run(scenario: Awaitable[None]) -> None:
    async def bounded() -> None:
        await asyncio.wait_for(scenario, 20)

    asyncio.run(bounded())


def test_proposal_larger_than_one_entry_returns_all_results_in_order(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with leading(tmp_path) as (driver, _):
            results = await driver.propose(puts(driver, MAX_BATCH_REQUESTS + 10), time.monotonic() + 10)
            assert len(results) == MAX_BATCH_REQUESTS + 10
            assert all(map(is_ok, results))

    run(scenario())


@pytest.mark.parametrize(
    ("outcomes", "error"),
    [
        ([NoQuorum("late"), NoQuorum("late")], NoQuorum),
        ([[b"result"], NoQuorum("late")], OutcomeUnknown),
        ([OutcomeUnknown("late"), NoQuorum("late")], OutcomeUnknown),
    ],
)
def test_split_proposal_raises_no_quorum_only_if_every_part_did(
    outcomes: list[list[bytes] | BaseException], error: type[Exception]
) -> None:
    """NoQuorum guarantees that nothing was applied."""
    with pytest.raises(error):
        merge_results(outcomes)


@pytest.mark.slow
def test_applying_a_large_backlog_does_not_block_the_event_loop(tmp_path: Path) -> None:
    """The member has lost its state and applies the whole log again."""

    async def scenario() -> None:
        async with leading(tmp_path) as (driver, _):
            for request in puts(driver, 40, bytes(900_000)):
                await driver.propose([request], time.monotonic() + 5)
        shutil.rmtree(tmp_path / "state")
        parts = opened(tmp_path, SlowMachine)
        machine = parts.machine
        driver = Driver(config(tmp_path), (bytes(32),), parts)
        await driver.start()
        longest = await longest_pause_s(lambda: machine.revision == 40)
        await driver.stop()
        machine.close()
        assert longest < 20 * APPLY_S

    run(scenario())


def test_flapping_links_do_not_delay_ticks(tmp_path: Path) -> None:
    """With fewer ticks, a leader's heartbeats would be too late for short election timeouts."""

    async def scenario() -> None:
        async with leading(tmp_path, CountingDriver) as (driver, _):
            assert isinstance(driver, CountingDriver)
            before, began = driver.looks, time.monotonic()
            while time.monotonic() < began + 0.3:
                driver.unlinked("m2", 1)
                await asyncio.sleep(0.002)
            assert driver.looks - before >= 10

    run(scenario())


def test_tick_that_is_overdue_when_scheduled_is_kept(tmp_path):
    """For a time in the past, uvloop returns a handle without `when()`."""

    class PreemptedLoop(uvloop.Loop):
        def call_at(self, _when, *args, **options):
            return super().call_at(self.time(), *args, **options)

    async def scenario():
        parts = opened(tmp_path)
        driver = CountingDriver(config(tmp_path), (bytes(32),), parts)
        with patch.object(driver, "_tick"):
            await driver.start()
        try:
            driver._schedule_tick()
            driver._schedule_tick()
            await asyncio.sleep(0)
            assert driver.looks == 1
        finally:
            await driver.stop()
            parts.machine.close()

    uvloop.run(scenario(), loop_factory=PreemptedLoop)


@pytest.mark.slow
@pytest.mark.parametrize("failure", [RuntimeError("half way"), msgspec.ValidationError("half way")])
def test_error_while_handling_a_message_stops_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: Exception
) -> None:
    """The message may be half processed, which closing the link would not undo."""

    async def scenario() -> None:
        async with leading(tmp_path) as (driver, _):
            monkeypatch.setattr(driver._replica, "received", lambda *_: _raise(failure))
            driver.received("m2", 1, [messages.encode(messages.StaleTerm(1))])
            with pytest.raises(type(failure), match="half way"):
                await driver.failed

    run(scenario())


def test_follower_acknowledges_before_it_applies(tmp_path: Path, monkeypatch) -> None:
    """The leader waits for the acknowledgement, whereas no client waits for the apply."""
    for limit in ("WAIT_S", "QUICK_S"):  # This holds for a fast disk, which is measured in real time.
        monkeypatch.setattr(f"raftos.consensus.disk.{limit}", 10)

    async def scenario() -> None:
        async with following(tmp_path) as (hear, notes):
            for index in (2, 3):
                hear(entry(index, commit_index=index - 1))
                await asyncio.sleep(0.05)
            happened = [notes.get_nowait() for _ in range(4)]
            assert happened == ["acknowledged 2", "applied 1", "acknowledged 3", "applied 2"]

    run(scenario())


def test_write_synced_on_the_thread_is_acknowledged_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise concurrent writers would wait for the next tick on every write."""
    monkeypatch.setattr(disk, "SMALL_BYTES", 0)

    async def scenario() -> None:
        async with following(tmp_path) as (hear, notes):
            for index in (2, 3):
                hear(entry(index, commit_index=0))
                async with asyncio.timeout(1):
                    while await notes.get() != f"acknowledged {index}":
                        pass
                await asyncio.sleep(0.05)

    run(scenario())


class FullOnce(FileStorage):
    """Storage whose first deletion fails with ENOSPC, as it can on a copy-on-write file system."""

    refused = ""

    def remove(self, name: str) -> None:
        if not self.refused:
            self.refused = name
            raise OSError(errno.ENOSPC, "No space left on device")
        super().remove(name)


@pytest.mark.parametrize("wait_s", [0.1, 0.6], ids=["it stops first", "there is space again"])
def test_segments_are_deleted_in_order_despite_a_full_disk(tmp_path: Path, wait_s: float) -> None:
    """The remaining segments must have no gap, whenever the member stops."""
    identity = JournalIdentity("test", "m1")

    async def scenario() -> None:
        journal = Journal.open(FullOnce(tmp_path / "journal"), identity, segment_bytes=1_000)
        snapshots = SnapshotStore(FileStorage(tmp_path / "snapshots"), "test")
        parts = open_member(
            journal, snapshots, tmp_path / "state", lambda state: Machine(state, cluster_id="test")
        )
        driver = Driver(config(tmp_path), (bytes(32),), parts)
        await driver.start()
        for _ in range(20):
            await driver.propose(puts(driver, 5, b"v" * 200), driver.now() + 5)
        segments = len(list((tmp_path / "journal").iterdir()))
        for index in (8, 16):  # Two compactions in quick succession.
            parts.machine.sync()
            journal.trim(index)
            driver.remove_segments(journal.take_removals())
        await asyncio.sleep(wait_s)
        await driver.stop()
        parts.machine.close()
        assert (len(list((tmp_path / "journal").iterdir())) < segments) == (wait_s > 0.25)

    run(scenario())
    Journal.open(FileStorage(tmp_path / "journal"), identity).close()


def _raise(failure: Exception) -> None:
    raise failure


def _fails(*_: object) -> None:
    raise RuntimeError("half way")


@pytest.mark.parametrize("before_the_start", [True, False])
def test_member_with_corrupt_state_rejects_reads_and_does_not_campaign(
    tmp_path: Path, before_the_start: bool
) -> None:
    """The condition may be set before the start, and a recovering disk does not clear it."""

    async def scenario() -> None:
        parts = opened(tmp_path)
        driver = Driver(config(tmp_path), (bytes(32),), parts)
        if before_the_start:
            driver.distrust("its state is wrong")
        with patch.object(driver, "_tick"):  # After a slow start, the first tick would elect this member.
            await driver.start()
        if not before_the_start:
            driver.distrust("its state is wrong")
        driver._tick()
        driver._set_trouble("disk", "full")
        driver._set_trouble("disk", None)
        assert driver.status().trouble == "its state is wrong"
        with pytest.raises(NotReady, match="its state is wrong"):
            await driver.read_barrier(time.monotonic() + 1)
        await asyncio.sleep(0.3)
        assert driver.status().role != Role.LEADER, "it campaigns"
        await driver.stop()
        parts.machine.close()

    asyncio.run(scenario())


def test_peer_is_still_dialled_after_its_removal_is_truncated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader acts on a removal once it is appended, but the next leader may truncate that entry."""
    monkeypatch.setattr("raftos.consensus.addresses.REMOVAL_GRACE_S", 0.1)

    async def scenario() -> None:
        async with leading(tmp_path) as (consensus, _):
            core = consensus._replica.core
            before = Configuration((Peer("a", ""), Peer("b", "127.0.0.1:9")))
            for configuration in (before, Configuration((Peer("a", ""),), ("b",)), before):
                core.configuration = configuration
                consensus._follow_configuration()
            await asyncio.sleep(0.2)
            assert "b" in consensus._transport._peers
            core.configuration = Configuration((Peer("a", ""),), ("b",))
            consensus._follow_configuration()
            await asyncio.sleep(0.2)
            assert "b" not in consensus._transport._peers

    asyncio.run(scenario())


UNDIALABLE = (
    Peer("m9", "nowhere", Standing.LEARNER),
    Peer("x" * 65, "127.0.0.1:9", Standing.JOINING),
    Peer("z", "127.0.0.1:9", Standing.LEARNER),
)
"""Two peers with an invalid address or id, which an earlier version accepted, and a valid one."""


def test_invalid_peers_in_the_log_do_not_prevent_startup(tmp_path: Path) -> None:
    """Invalid peers and invalid registered addresses are skipped, and the other peers are dialled."""

    async def scenario() -> None:
        parts = opened(tmp_path)
        agreed = Configuration((Peer("m1", "127.0.0.1:9"), *UNDIALABLE))
        parts.journal.append(bytes((NO_OP,)), 1, 0)
        parts.journal.append(encode(agreed), 2, 0)
        driver = Driver(config(tmp_path), (bytes(32),), parts, addresses={"z": "nowhere", "x" * 65: "h:1"})
        await driver.start()
        assert driver._transport._peers == {"z": "127.0.0.1:9"}
        async with asyncio.timeout(5):
            while driver.status().role != Role.LEADER:  # noqa: ASYNC110 - polling is simplest here
                await asyncio.sleep(0.01)
        assert driver._transport._peers == {"z": "127.0.0.1:9"}
        await driver.stop()
        parts.machine.close()

    run(scenario())


def test_invalid_peers_do_not_prevent_dialling_the_others(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with leading(tmp_path) as (driver, _):
            driver._replica.core.configuration = Configuration((Peer("m1", ""), *UNDIALABLE))
            driver._schedule_step()
            await asyncio.sleep(0.05)
            assert driver._transport._peers == {"z": "127.0.0.1:9"}
            assert not driver.failed.done()

    run(scenario())


def test_failure_to_apply_a_configuration_stops_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the member would silently run without links to some of its peers."""

    async def scenario() -> None:
        async with leading(tmp_path) as (driver, _):
            monkeypatch.setattr(driver._transport, "set_peer", _fails)
            driver._replica.core.configuration = Configuration((Peer("m1", ""), Peer("z", "127.0.0.1:9")))
            driver._schedule_step()
            with pytest.raises(RuntimeError, match="half way"):
                await driver.failed

    run(scenario())


BAD_TEXT = b"\x92\xa1\xff\xa1x"
"""The body of an error response whose code is not valid UTF-8."""


@pytest.mark.parametrize(
    "frame",
    [b"\xc1", DEEPLY_NESTED_FRAME, messages.encode(Answered(1, error=True, body=BAD_TEXT))],
    ids=["none", "nested", "answer"],
)
def test_malformed_frame_closes_the_link_without_stopping_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, frame: bytes
) -> None:
    async def scenario() -> None:
        async with leading(tmp_path) as (driver, _):
            monkeypatch.setattr(driver._router.rpc, "_send", lambda *_: True)
            asked = asyncio.ensure_future(driver._router.rpc.ask("m2", 1, 0, b"", 5))
            await asyncio.sleep(0)
            with pytest.raises(messages.Malformed):
                driver.received("m2", 1, [frame])
            assert not driver.failed.done()
            asked.cancel()

    run(scenario())


def stored(snapshots: SnapshotStore, folder: Path, configuration: Configuration) -> Stored:
    """Write a snapshot of another member's state at entry 2, with the given configuration."""
    machine = Machine(folder, cluster_id="test")
    request = encode_request(new_request_id(1_000), Put(key="key", value=b"v"))
    machine.apply([(1, b""), (2, encode_entry(1_000, [request]))])
    copy = folder / "copy.sqlite3"
    copied = machine.copy_to(copy)
    machine.close()
    header = Header(
        cluster_id="test",
        index=copied.applied_index,
        term=1,
        configuration=encode(configuration),
        time_ms=copied.time_ms,
        revision=copied.revision,
        state_hash=copied.state_hash,
        state_format=copied.format,
        raw_bytes=copied.size_bytes,
        version="1",
        created_ms=0,
    )
    return snapshots.write(header, pieces_of(copy))


def test_configuration_from_a_snapshot_is_logged_and_in_status(tmp_path: Path) -> None:
    """PySyncObj finding 12: the snapshot's members replace the configured ones, visibly."""

    async def scenario() -> None:
        parts = opened(tmp_path)
        driver = Driver(config(tmp_path, others=("m2", "m3"), heartbeat_ms=4_000), (bytes(32),), parts)
        with structlog.testing.capture_logs() as logs:
            await driver.start()
            try:
                await _configurations(logs, 1)
                driver.snapshot_manager._on_downloaded(
                    stored(parts.snapshots, tmp_path / "giver", Configuration.of(["m1", "m4"]))
                )
                assert await _configurations(logs, 2) == [("m1", "m2", "m3"), ("m1", "m4")]
                assert driver.status().voters == ("m1", "m4")
            finally:
                await driver.stop()
                parts.machine.close()

    run(scenario())


async def _configurations(logs: Sequence[MutableMapping[str, Any]], count: int) -> list[tuple[str, ...]]:
    """Wait until `count` configurations have been logged, and return their voters."""
    async with asyncio.timeout(5):
        while True:
            voters = [entry["voters"] for entry in logs if entry["event"] == "configuration"]
            if len(voters) >= count:
                return voters
            await asyncio.sleep(0.01)


async def test_added_requests_share_the_entry_and_have_no_result(tmp_path):
    indexes = []

    class Extending(Driver):
        async def start(self):
            self.on_entry(lambda index, _: indexes.append(index) or puts(self, 2))
            await super().start()

    async with leading(tmp_path, Extending) as (driver, machine):
        before = machine.revision
        assert len(await driver.propose(puts(driver, 1), time.monotonic() + 30)) == 1
        assert indexes == [machine.applied_index]
        assert machine.revision == before + 3


async def test_idle_follower_ticks_only_for_its_deadlines(tmp_path):
    parts = opened(tmp_path)
    driver = CountingDriver(config(tmp_path, others=("m2", "m3"), heartbeat_ms=100), (bytes(32),), parts)
    await driver.start()
    driver.linked("m2", 1)

    async def count_ticks():
        before = driver.looks
        for _ in range(10):
            driver.received("m2", 1, [messages.encode(entry(2, 2))])
            await asyncio.sleep(0.06)
        return driver.looks - before

    try:
        async with asyncio.timeout(30):
            while await count_ticks() > 2:
                pass
            with patch.object(type(driver.snapshot_manager.snapshot_transfer), "is_downloading", True):
                assert await count_ticks() > 5
            # The leader falls silent, and nothing but a tick can notice.
            while driver.status().leader_id:  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0.05)
        assert not driver.failed.done()
    finally:
        await driver.stop()
        parts.machine.close()
