"""Snapshot transfer: downloading, resuming, rate limiting, and handling damaged files."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from raftos.consensus.raft import messages
from raftos.consensus.raft.core import Offer
from raftos.consensus.raft.messages import Message, SnapshotPiece, SnapshotWanted
from raftos.consensus.snapshots import Header, SnapshotStore, Stored, transfer
from raftos.consensus.snapshots.transfer import (
    BURST_S,
    MAX_PIECES_IN_FLIGHT,
    SERVING_S,
    STALLED_S,
    SnapshotTransfer,
)
from raftos.errors import RaftosError
from tests.simulation.storage import SimulatedStorage

PIECE_BYTES = 1_000
RAW = Random(1).randbytes(20_000)


def header(index: int = 90, raw: bytes = RAW) -> Header:
    return Header("c", index, 3, b"configuration", 5, 80, b"hash", 2, len(raw), "1.0", 0)


class End:
    """One member's `SnapshotTransfer` and store. Messages go to `sent`; jobs run unless `is_busy`."""

    def __init__(self) -> None:
        self.storage = SimulatedStorage()
        self.store = SnapshotStore(self.storage, "c")
        self.sent: list[Message] = []
        self.arrived: list[Stored] = []
        self.lost = 0
        self.failed: dict[int, RaftosError] = {}
        self.jobs: list[tuple[Callable[[], Any], Callable[[Any], None]]] = []
        self.is_busy = False
        self.courier = SnapshotTransfer(
            self.store,
            self._send,
            self._work,
            self.arrived.append,
            self._lose,
            self.failed.__setitem__,
            piece_bytes=PIECE_BYTES,
        )

    def _lose(self) -> None:
        self.lost += 1

    def flip_bit(self, name: str, offset: int) -> None:
        [byte] = self.storage.read(name, offset, 1)
        self.storage.write(name, offset, bytes([byte ^ 1]))

    def _send(self, peer: str, generation: int, message: Message) -> None:
        assert (peer, generation) in {("leader", 1), ("leader", 2), ("other", 1), ("follower", 1)}
        self.sent.append(messages.decode(messages.encode(message)))

    def _work(self, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        self.jobs.append((job, done))
        while self.jobs and not self.is_busy:
            job, done = self.jobs.pop(0)
            try:
                value = job()
            except RaftosError as error:
                value = error
            done(value)

    def taken(self) -> list[Message]:
        sent, self.sent = self.sent, []
        return sent


class Pair:
    """A leader that has a snapshot, and a follower that it can be offered to."""

    def __init__(self) -> None:
        self.now = 0.0
        self.leader, self.follower = End(), End()
        self.stored = self.leader.store.write(header(), [RAW])

    def offer(self, peer: str = "leader", generation: int = 1) -> None:
        made = self.stored
        offer = Offer(peer, generation, made.header.index, made.header.term, made.size_bytes)
        self.follower.courier.offered(self.now, offer)

    def ask(self, count: int | None = None) -> list[Message]:
        """Deliver the follower's requests to the leader, and return the leader's responses."""
        for message in self.follower.taken()[:count]:
            assert isinstance(message, SnapshotWanted)
            self.leader.courier.serve_piece(self.now, "follower", 1, message)
        return self.leader.taken()

    def bring(self, pieces: list[Message], peer: str = "leader", generation: int = 1) -> None:
        for piece in pieces:
            assert isinstance(piece, SnapshotPiece)
            self.follower.courier.receive_piece(self.now, peer, generation, piece)

    def carry(self) -> int:
        """Exchange messages until none are left, and return the number of pieces transferred."""
        count = 0
        while pieces := self.ask():
            count += len(pieces)
            self.bring(pieces)
        return count


def lacking(_peer: str) -> int:
    """The match index of a follower that has not acknowledged anything yet."""
    return 1


@pytest.fixture
def pair() -> Pair:
    return Pair()


def test_snapshot_arrives_complete_and_durable(pair: Pair) -> None:
    pair.offer()
    assert pair.carry() == -(-pair.stored.size_bytes // PIECE_BYTES)
    assert [stored.header for stored in pair.follower.arrived] == [header()]
    pair.follower.storage.crash(Random(0))
    again = SnapshotStore(pair.follower.storage, "c")
    assert again.newest is not None
    assert b"".join(again.pieces(again.newest.name)) == RAW


def test_pieces_in_flight_are_limited(pair: Pair) -> None:
    pair.offer()
    assert len(pair.follower.sent) == MAX_PIECES_IN_FLIGHT


def test_download_is_rate_limited(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """After an idle period, only a short burst is allowed."""
    monkeypatch.setattr(transfer, "FETCH_BYTES_PER_S", PIECE_BYTES / BURST_S)
    pair.offer()
    count = pair.carry()
    assert count == 2
    for _ in range(3):
        pair.now += BURST_S
        pair.follower.courier.tick(pair.now, lacking)
        count += pair.carry()
    assert count == 5
    pair.now += 100 * BURST_S
    pair.follower.courier.tick(pair.now, lacking)
    assert pair.carry() == 2


def test_repeated_offer_requests_no_piece_twice(pair: Pair) -> None:
    pair.offer()
    pair.offer()
    assert len(pair.follower.sent) == MAX_PIECES_IN_FLIGHT


def test_download_resumes_on_a_new_link(pair: Pair) -> None:
    pair.offer()
    pair.bring(pair.ask())
    pair.follower.taken()
    pair.offer(generation=2)
    first = pair.follower.sent[0]
    assert isinstance(first, SnapshotWanted)
    assert first.offset == MAX_PIECES_IN_FLIGHT * PIECE_BYTES
    left = -(-pair.stored.size_bytes // PIECE_BYTES) - MAX_PIECES_IN_FLIGHT
    count = 0
    while pieces := pair.ask():
        count += len(pieces)
        pair.bring(pieces, generation=2)
    assert count == left
    assert pair.follower.arrived


def test_stalled_download_is_resumed(pair: Pair) -> None:
    """The leader may have lost the requests, even if the link is the same."""
    pair.offer()
    pair.follower.taken()
    pair.now += STALLED_S
    pair.offer()
    assert pair.carry()
    assert pair.follower.arrived


def test_download_is_aborted_when_no_longer_offered(pair: Pair) -> None:
    """The leader is gone, and its successor still has the entries that this follower needs."""
    pair.offer()
    pair.bring(pair.ask())
    follower = pair.follower
    follower.courier.tick(pair.now + SERVING_S, lacking)
    assert follower.storage.names()
    follower.courier.tick(pair.now + SERVING_S + 1, lacking)
    assert not follower.storage.names()
    follower.taken()
    pair.offer()
    pair.carry()
    assert follower.arrived


def test_download_waiting_for_the_local_disk_is_not_aborted(pair: Pair) -> None:
    pair.offer()
    pieces = pair.ask()
    pair.follower.is_busy = True
    pair.bring(pieces)
    pair.now += 2 * SERVING_S
    pair.follower.courier.tick(pair.now, lacking)
    pair.follower.is_busy = False
    pair.follower._work(lambda: None, lambda _: None)
    pair.follower.courier.tick(pair.now, lacking)
    pair.carry()
    assert pair.follower.arrived


def test_pieces_of_an_older_link_are_dropped(pair: Pair) -> None:
    pair.offer()
    old = pair.ask()
    pair.offer(generation=2)
    pair.bring(old)
    assert pair.follower.courier._fetch is not None
    assert pair.follower.courier._fetch.incoming is not None
    assert pair.follower.courier._fetch.incoming.received == 0


def test_offer_from_another_leader_restarts_the_download(pair: Pair) -> None:
    """Another leader's file may have different bytes, although it has the same index."""
    pair.offer()
    pair.bring(pair.ask())
    pair.follower.taken()
    pair.offer("other")
    first = pair.follower.sent[0]
    assert isinstance(first, SnapshotWanted)
    assert first.offset == 0


def test_newer_offer_is_ignored_while_the_download_progresses(pair: Pair) -> None:
    """The leader may create snapshots faster than they download, so none would ever complete."""
    first = pair.stored
    pair.offer()
    pair.bring(pair.ask())
    pair.stored = pair.leader.store.write(header(index=95), [RAW])
    pair.now += STALLED_S / 2
    pair.offer()
    pair.carry()
    assert [stored.name for stored in pair.follower.arrived] == [first.name]


def test_newer_offer_replaces_a_stalled_download(pair: Pair) -> None:
    """The leader may have deleted the older snapshot."""
    pair.offer()
    pair.ask()
    pair.stored = pair.leader.store.write(header(index=95), [RAW])
    pair.now += STALLED_S
    pair.offer()
    pair.carry()
    assert [stored.name for stored in pair.follower.arrived] == [pair.stored.name]


def test_bit_flipped_in_transit_restarts_the_download(pair: Pair) -> None:
    pair.offer()
    pieces = pair.ask()
    spoilt = pieces[1]
    assert isinstance(spoilt, SnapshotPiece)
    data = bytearray(spoilt.data)
    data[7] ^= 1
    pieces[1] = SnapshotPiece(spoilt.index, spoilt.index_term, spoilt.offset, bytes(data))
    pair.bring(pieces)
    pair.carry()
    assert not pair.follower.arrived
    pair.offer()
    pair.carry()
    assert pair.follower.arrived


def test_leader_discards_its_damaged_snapshot(pair: Pair) -> None:
    """The leader verifies it on the second download, or followers would retry forever."""
    pair.leader.flip_bit(pair.stored.name, pair.stored.size_bytes // 2)
    pair.offer()
    assert pair.carry() > 1
    assert pair.follower.arrived == []
    assert pair.leader.lost == 0
    pair.offer()
    pair.carry()
    assert pair.follower.arrived == []
    assert pair.leader.lost == 1
    assert pair.leader.store.newest is None
    pair.stored = pair.leader.store.write(header(), [RAW])
    pair.offer()
    pair.carry()
    assert pair.follower.arrived


def test_valid_snapshot_can_be_downloaded_repeatedly(pair: Pair) -> None:
    for _ in range(3):
        pair.offer()
        pair.carry()
        pair.follower.courier.installed()
        pair.follower.store.discard(pair.stored.name)
    assert len(pair.follower.arrived) == 3
    assert pair.leader.lost == 0


def test_failed_install_is_retried_later_without_a_new_download(pair: Pair) -> None:
    pair.offer()
    pair.carry()
    pair.follower.courier.not_installed(pair.now + 5)
    pair.offer()
    assert len(pair.follower.arrived) == 1
    pair.now += 5
    pair.offer(generation=2)
    assert len(pair.follower.arrived) == 2
    pair.offer()
    assert len(pair.follower.arrived) == 2, "one at a time"
    assert not pair.follower.sent


def test_same_snapshot_from_another_member_is_downloaded_again(pair: Pair) -> None:
    """The state in the first file may not match its header."""
    pair.offer()
    pair.carry()
    pair.follower.courier.not_installed(pair.now)
    pair.offer("other")
    assert pair.follower.sent
    while pieces := pair.ask():
        pair.bring(pieces, peer="other")
    assert len(pair.follower.arrived) == 2


def test_pinned_damaged_snapshot_is_discarded_after_release(pair: Pair) -> None:
    pair.leader.flip_bit(pair.stored.name, pair.stored.size_bytes // 2)
    with pair.leader.store.pin(pair.stored.name):
        for _ in range(2):
            pair.offer()
            pair.carry()
        assert pair.leader.lost == 0
        assert pair.leader.store.newest == pair.stored
    for _ in range(2):
        pair.offer()
        pair.carry()
    assert pair.leader.lost == 1
    assert pair.leader.store.newest is None


def unreadable(name: str, offset: int, size: int) -> bytes:
    raise OSError(5, "Input/output error")


def test_transient_read_error_does_not_discard_the_snapshot(pair: Pair) -> None:
    read = pair.leader.storage.read
    for _ in range(2):
        pair.offer()
        pair.leader.storage.read = unreadable  # type: ignore[method-assign]
        pair.carry()
        assert pair.follower.arrived == []
        assert pair.leader.lost == 0
        pair.leader.storage.read = read  # type: ignore[method-assign]
        pair.offer()
        pair.ask()
        pair.follower.courier.installed()
    pair.offer()
    pair.carry()
    assert len(pair.follower.arrived) == 1
    assert pair.leader.lost == 0


def test_repeated_read_errors_discard_the_snapshot(pair: Pair) -> None:
    pair.leader.storage.read = unreadable  # type: ignore[method-assign]
    for _ in range(2):
        pair.offer()
        pair.carry()
    assert pair.leader.lost == 1
    assert pair.leader.store.newest is None


def test_reading_a_deleted_snapshot_does_not_discard_another(pair: Pair) -> None:
    pair.offer()
    pair.leader.is_busy = True
    pair.ask()
    newer = pair.leader.store.write(header(95), [RAW])
    pair.leader.courier.serve_piece(pair.now, "follower", 1, SnapshotWanted(95, 3, 0))
    pair.leader.store.keep(1)
    pair.leader.is_busy = False
    pair.leader._work(lambda: None, lambda _: None)
    assert pair.leader.lost == 0
    assert pair.leader.store.newest == newer


def test_full_disk_aborts_the_download_until_the_next_offer(pair: Pair) -> None:
    pair.offer()
    pieces = pair.ask()

    def full(name: str, offset: int, data: bytes) -> None:
        raise OSError(28, "No space left on device")

    write, pair.follower.storage.write = pair.follower.storage.write, full  # type: ignore[method-assign]
    pair.bring(pieces)
    pair.follower.storage.write = write  # type: ignore[method-assign]
    assert "No space left" in pair.follower.failed[pair.stored.header.index].message
    assert not pair.ask()
    pair.offer()
    pair.carry()
    assert pair.follower.arrived


def test_download_is_aborted_if_the_leader_deleted_the_snapshot(pair: Pair) -> None:
    pair.offer()
    newer = pair.leader.store.write(header(95), [RAW])
    pair.leader.store.keep(1)
    pair.carry()
    assert not pair.follower.arrived
    pair.stored = newer
    pair.offer()
    pair.carry()
    assert pair.follower.arrived


def test_served_snapshot_and_the_log_after_it_are_retained(pair: Pair) -> None:
    pair.offer()
    pair.bring(pair.ask())
    pair.leader.store.write(header(95), [RAW])
    pair.leader.store.keep(1)
    assert pair.leader.courier.needed_index() == 90
    pair.carry()
    assert pair.follower.arrived
    pair.leader.courier.tick(pair.now + SERVING_S + 1, lacking)
    assert pair.leader.courier.needed_index() is None
    assert pair.leader.store.keep(1)


def test_snapshot_is_retained_during_and_shortly_after_the_install(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the entries written in the meantime, the follower would need another snapshot."""
    monkeypatch.setattr("raftos.consensus.snapshots.transfer.INSTALLED_BYTES_PER_S", len(RAW) / 600)
    pair.offer()
    pair.carry()
    leader = pair.leader.courier
    leader.tick(600.0, lacking)
    leader.tick(610.0, lambda _: 90)
    leader.tick(610.0 + SERVING_S, lambda _: 90)
    assert leader.needed_index() == 90
    leader.tick(611.0 + SERVING_S, lambda _: 90)
    assert leader.needed_index() is None


@pytest.mark.parametrize("advances", [True, False])
def test_snapshot_is_retained_while_its_installation_advances(pair: Pair, advances: bool) -> None:
    pair.offer()
    pair.carry()
    for step in range(10):
        pair.now += SERVING_S / 2
        pair.follower.courier.renew(pair.now, step * advances)
        pair.carry()
        pair.leader.courier.tick(pair.now, lacking)
    assert pair.leader.courier.needed_index() == (90 if advances else None)
    assert pair.follower.courier.is_downloading


def test_snapshot_is_released_if_the_follower_never_installs_it(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftos.consensus.snapshots.transfer.INSTALLED_BYTES_PER_S", len(RAW) / 600)
    pair.offer()
    pair.carry()
    pair.leader.courier.tick(601.0 + SERVING_S, lacking)
    assert pair.leader.courier.needed_index() is None


def test_snapshot_is_retained_while_the_leaders_disk_is_busy(pair: Pair) -> None:
    pair.offer()
    pair.leader.is_busy = True
    pair.ask()
    for minutes in range(5):
        pair.leader.courier.tick(pair.now + minutes * (SERVING_S + 1), lacking)
    assert pair.leader.courier.needed_index() == 90


def test_no_download_starts_during_an_install(pair: Pair) -> None:
    pair.offer()
    pair.carry()
    pair.stored = pair.leader.store.write(header(95), [RAW])
    pair.offer()
    assert not pair.follower.sent
    pair.follower.courier.installed()
    pair.offer()
    pair.carry()
    assert len(pair.follower.arrived) == 2


def test_second_offer_while_the_disk_is_busy_replaces_the_first(pair: Pair) -> None:
    """The first download is abandoned before its file has been created."""
    pair.follower.is_busy = True
    pair.offer()
    pair.offer("other")
    pair.follower.is_busy = False
    pair.follower._work(lambda: None, lambda _: None)
    pair.bring(pair.ask(), peer="other")
    while pieces := pair.ask():
        pair.bring(pieces, peer="other")
    assert len(pair.follower.arrived) == 1


def test_pieces_are_not_requested_again_while_the_local_disk_is_busy(pair: Pair) -> None:
    """The thread may be busy for a minute, and all pieces received meanwhile would stay in memory."""
    pair.offer()
    pieces = pair.ask()
    pair.follower.is_busy = True
    pair.bring(pieces)
    pair.now += 2 * STALLED_S
    pair.offer()
    assert not pair.follower.sent
    pair.follower.is_busy = False
    pair.follower._work(lambda: None, lambda _: None)
    pair.carry()
    assert pair.follower.arrived


def test_busy_leader_serves_repeated_requests_once(pair: Pair) -> None:
    """Sending all the duplicates would overflow the link, which would then be closed."""
    pair.offer()
    pair.leader.is_busy = True
    pair.ask()
    for _ in range(10):
        pair.now += STALLED_S
        pair.offer()
        pair.ask()
    pair.leader.is_busy = False
    pair.leader._work(lambda: None, lambda _: None)
    pieces = pair.leader.taken()
    assert len(pieces) == MAX_PIECES_IN_FLIGHT
    pair.bring(pieces)
    pair.carry()
    assert pair.follower.arrived


def test_oldest_served_snapshot_limits_compaction(pair: Pair) -> None:
    pair.offer()
    pair.bring(pair.ask())
    pair.leader.store.write(header(95), [RAW])
    pair.leader.courier.serve_piece(pair.now, "other", 1, SnapshotWanted(95, 3, 0))
    assert pair.leader.courier.needed_index() == 90


def test_download_that_cannot_create_its_file_is_reported(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create(_name: str) -> None:
        raise OSError("No space left on device")

    monkeypatch.setattr(pair.follower.storage, "create", create)
    pair.offer()
    assert "No space" in pair.follower.failed[pair.stored.header.index].message
    monkeypatch.undo()
    pair.offer()
    pair.carry()
    assert pair.follower.arrived == [pair.stored]
