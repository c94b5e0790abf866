"""Resumable snapshot transfer from the leader to a follower.

The follower pulls the file piece by piece. An interrupted transfer therefore resumes from what is on its
disk, and its disk sets the pace, with a few pieces in flight. It requests at most FETCH_BYTES_PER_S, to leave
disk, CPU and network capacity for concurrent writes.

    idle     --(offer)--> fetching --(last piece)--> verifying --(valid)--> downloaded, to be installed
    fetching --(offered again on a new link, or after STALLED_S without a piece)--> fetching, resumed
    fetching --(another leader's offer, or a newer snapshot while stalled)--> fetching, from the start
    fetching | verifying --(corrupt, disk full, deleted on the leader)--> idle, until the next offer
    fetching --(no longer offered)--> idle

The leader tracks downloads only to pin the file and retain the log after it. It does so until SERVING_S after
the last request plus the time that a slow disk needs to install the snapshot, or until SERVING_S after the
follower acknowledges it.

A follower that restarts from offset 0 after a complete transfer or a read error may have found the file
corrupt. The leader then verifies the file, and deletes it if so. A single read error does not delete a
snapshot, since it may be transient.

All file access goes through `work`, which runs jobs in order on a thread. Pieces therefore wait while this
member creates a snapshot of its own.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import structlog

from raftos.consensus.raft.core import Offer
from raftos.consensus.raft.messages import Message, SnapshotPiece, SnapshotWanted
from raftos.consensus.snapshots import (
    CorruptSnapshot,
    Incoming,
    Pin,
    SnapshotFailed,
    SnapshotStore,
    Stored,
    snapshot_name,
)
from raftos.errors import RaftosError

PIECE_BYTES = 2**20
MAX_PIECES_IN_FLIGHT = 4
FETCH_BYTES_PER_S = 80 * 10**6
BURST_S = 0.1
"""How many seconds of unused rate a snapshot download may save up, enough to span two timer ticks."""
STALLED_S = 1.0
SERVING_S = 60.0
"""How long the leader retains a snapshot and the log after it for a follower that has gone idle."""
RENEW_S = 15.0
"""How often a follower whose installation advances notifies the leader that it is not idle."""
INSTALLED_BYTES_PER_S = 10 * 2**20
"""The slowest expected rate at which a follower verifies and extracts a downloaded snapshot.

The leader extends its idle timeout accordingly.
"""

Work = Callable[[Callable[[], Any], Callable[[Any], None]], None]
"""`work(job, done)` runs `job` on a thread, then `done` on the loop with its result or RaftosError."""

log = structlog.get_logger("raftos.consensus")


@dataclass
class _Fetch:
    offer: Offer
    active_at: float
    """The time at which a piece of the snapshot being downloaded was last requested or received."""
    incoming: Incoming | None = None
    requested_bytes: int = 0
    """The offset in the snapshot file up to which pieces have been requested from the leader."""
    due_at: float = -math.inf
    """The earliest time at which the download's rate limit allows requesting another snapshot piece."""
    writing: int = 0
    """How many received snapshot pieces await their disk write. While any do, the download is not stalled."""
    is_whole: bool = False
    position: int = 0
    """The position of the installation at the last renewal."""

    def should_continue(self, now: float, newer: Offer) -> bool:
        """Return whether to finish this download although the same leader offers a newer snapshot.

        The leader may create snapshots faster than they download, so always switching might never finish.
        """
        offer = self.offer
        is_same_link = (offer.peer, offer.generation) == (newer.peer, newer.generation)
        return (
            is_same_link
            and offer.index < newer.index
            and (self.writing > 0 or now - self.active_at < STALLED_S)
        )

    def has_timed_out(self, now: float) -> bool:
        """Return whether the leader has sent nothing for SERVING_S while this member was waiting for it."""
        is_waiting = self.incoming is not None and not self.writing and not self.is_whole
        return is_waiting and now - self.active_at > SERVING_S

    def matches(self, peer: str, generation: int, index: int, term: int) -> bool:
        """Return whether a piece from this link and snapshot belongs to this download."""
        offer = self.offer
        return (peer, generation, index, term) == (offer.peer, offer.generation, offer.index, offer.term)


@dataclass
class _Serving:
    pin: Pin
    requested_at: float
    reading: set[tuple[int, int]] = field(default_factory=set)
    """The snapshot pieces being read from disk for a follower, as (connection number, file offset).

    A repeated request for one of them is ignored.
    """
    is_sent: bool = False
    """Whether the piece most recently sent to the follower was the end of the snapshot file."""
    has_failed: bool = False
    """Whether reading the snapshot file for this follower failed, and the file was not verified since."""
    is_installed: bool = False

    @property
    def ends_at(self) -> float:
        """The time at which the leader stops retaining the snapshot for this follower."""
        installing_s = 0.0 if self.is_installed else self.pin.stored.header.raw_bytes / INSTALLED_BYTES_PER_S
        return self.requested_at + SERVING_S + installing_s


class SnapshotTransfer:
    """Downloads snapshots as a follower, and serves them as the leader. Call it only on the event loop."""

    def __init__(
        self,
        store: SnapshotStore,
        send: Callable[[str, int, Message], None],
        work: Work,
        arrived: Callable[[Stored], None],
        lost: Callable[[], None],
        failed: Callable[[int, RaftosError], None],
        *,
        piece_bytes: int = PIECE_BYTES,
    ) -> None:
        """Set up the transfers of one member.

        `arrived` is called with each downloaded snapshot, once it is verified and durable.

        The owner must then call `installed` or `not_installed`. `lost` is called after a corrupt local
        snapshot was deleted, and `failed` with the index of a download that the local disk cannot store.
        """
        self._store = store
        self._send = send
        self._work = work
        self._arrived = arrived
        self._lost = lost
        self._failed = failed
        self._piece_bytes = piece_bytes
        self._fetch: _Fetch | None = None
        self._last_downloaded: Offer | None = None
        self._not_before = -math.inf
        """No download starts before this time, which is the backoff after a failed installation."""
        self._serving: dict[str, _Serving] = {}
        self._now = 0.0

    # The follower's side: downloading a snapshot.

    @property
    def is_downloading(self) -> bool:
        return self._fetch is not None

    def offered(self, now: float, offer: Offer) -> None:
        """Start, resume or restart a download in response to the leader's offer."""
        self._now = now
        fetch = self._fetch
        if now < self._not_before or (fetch is not None and fetch.is_whole):
            return
        stored = self._already_downloaded(offer) if fetch is None else None
        if stored is not None:
            self._fetch = _Fetch(offer, now, is_whole=True)
            self._arrived(stored)
        elif fetch is None:
            self._start_download(offer)
        elif not _is_same(fetch.offer, offer):
            if not fetch.should_continue(now, offer):
                self._start_download(offer)
        elif fetch.offer != offer or (now - fetch.active_at >= STALLED_S and not fetch.writing):
            fetch.offer = offer
            self._resume(fetch)

    def _already_downloaded(self, offer: Offer) -> Stored | None:
        """Return the offered snapshot if it was already downloaded from the same member, else None."""
        last = self._last_downloaded
        if last is None or not _is_same(last, offer):
            return None
        name = snapshot_name(offer.index, offer.term)
        return next((stored for stored in self._store.all() if stored.name == name), None)

    def _start_download(self, offer: Offer) -> None:
        fetch = self._fetch = _Fetch(offer, self._now)
        log.info("fetching a snapshot", peer=offer.peer, index=offer.index, size_bytes=offer.size_bytes)
        self._work(lambda: self._new_incoming(offer), lambda made: self._on_started(fetch, made))

    def _new_incoming(self, offer: Offer) -> Incoming:
        """Create an empty file for the offered snapshot, discarding any partial download of it.

        A partial download may be from another leader, whose file has the same name but different bytes.
        """
        name = snapshot_name(offer.index, offer.term)
        self._store.incoming(name, offer.size_bytes).abandon()
        return self._store.incoming(name, offer.size_bytes)

    def _abandon(self, incoming: Incoming) -> None:
        self._work(incoming.abandon, lambda _: None)

    def _resume(self, fetch: _Fetch) -> None:
        """Request the missing pieces again, after a reconnection or a stall."""
        if fetch.incoming is not None:
            fetch.requested_bytes = fetch.incoming.received
            self._request_pieces(fetch)

    def _on_started(self, fetch: _Fetch, incoming: Incoming | RaftosError) -> None:
        """Request the first pieces once the download's file exists, unless it was superseded."""
        if isinstance(incoming, RaftosError):
            self._abort(fetch, incoming)
        elif self._fetch is fetch:
            fetch.incoming = incoming
            self._request_pieces(fetch)
        else:
            self._abandon(incoming)

    def _request_pieces(self, fetch: _Fetch) -> None:
        """Request further pieces from the leader, as far as the window and the rate limit allow."""
        assert fetch.incoming is not None
        offer = fetch.offer
        limit = min(offer.size_bytes, fetch.incoming.received + MAX_PIECES_IN_FLIGHT * self._piece_bytes)
        fetch.due_at = max(fetch.due_at, self._now - BURST_S)
        while fetch.requested_bytes < limit and fetch.due_at <= self._now:
            self._send(
                offer.peer, offer.generation, SnapshotWanted(offer.index, offer.term, fetch.requested_bytes)
            )
            fetch.active_at = self._now
            fetch.requested_bytes += self._piece_bytes
            fetch.due_at += self._piece_bytes / FETCH_BYTES_PER_S

    def receive_piece(self, now: float, peer: str, generation: int, message: SnapshotPiece) -> None:
        """Write a piece of the current download to disk. Pieces of any other snapshot or link are dropped."""
        self._now = now
        fetch = self._fetch
        if fetch is None or not fetch.matches(peer, generation, message.index, message.index_term):
            return
        incoming = fetch.incoming
        if incoming is None or fetch.is_whole:
            return
        fetch.active_at = now
        if message.data:
            fetch.writing += 1
            write = lambda: incoming.write(message.offset, message.data)  # noqa: E731 - named for readability
            self._work(write, lambda received: self._on_written(fetch, received))
        else:
            self._abort(fetch, "the leader does not have it any more")

    def _on_written(self, fetch: _Fetch, received: int | RaftosError) -> None:
        """Continue after a piece is on disk: request more, or verify the complete file."""
        fetch.writing -= 1
        if self._fetch is not fetch or fetch.is_whole:
            return
        if isinstance(received, RaftosError):
            self._abort(fetch, received)
        elif received < fetch.offer.size_bytes:
            self._request_pieces(fetch)
        else:
            assert fetch.incoming is not None
            fetch.is_whole = True
            self._work(fetch.incoming.complete, lambda stored: self._on_verified(fetch, stored))

    def _on_verified(self, fetch: _Fetch, stored: Stored | RaftosError) -> None:
        """Pass a verified snapshot on for installation, or abort its download."""
        if isinstance(stored, RaftosError):
            self._abort(fetch, stored)
        else:
            self._last_downloaded = fetch.offer
            log.info("fetched a snapshot", index=stored.header.index, size_bytes=stored.size_bytes)
            self._arrived(stored)

    def renew(self, now: float, position: int) -> None:
        """Have the leader retain its log while `position` changes, by requesting the file's empty end."""
        fetch = self._fetch
        if fetch and fetch.is_whole and now - fetch.active_at >= RENEW_S and position != fetch.position:
            fetch.active_at = now
            fetch.position = position
            offer = fetch.offer
            self._send(
                offer.peer, offer.generation, SnapshotWanted(offer.index, offer.term, offer.size_bytes)
            )

    def installed(self) -> None:
        """Allow another download, because the last snapshot was installed or is no longer needed."""
        self._fetch = None

    def not_installed(self, again_at: float) -> None:
        """Record that a snapshot failed to install, and ignore the leader's offers until `again_at`."""
        self._fetch = None
        self._not_before = again_at

    def _abort(self, fetch: _Fetch, reason: object) -> None:
        """End a failed download and delete its file. A local disk error is reported to the owner."""
        log.warning(
            "a snapshot download failed", peer=fetch.offer.peer, index=fetch.offer.index, reason=str(reason)
        )
        if fetch.incoming is not None:
            self._abandon(fetch.incoming)
        if self._fetch is fetch:
            self._fetch = None
            if isinstance(reason, SnapshotFailed):
                self._failed(fetch.offer.index, reason)

    # The leader's side: serving a snapshot to followers.

    def serve_piece(self, now: float, peer: str, generation: int, message: SnapshotWanted) -> None:
        """Send the requested piece to a follower, or an empty piece if the snapshot is unavailable."""
        self._now = now
        name = snapshot_name(message.index, message.index_term)
        try:
            serving = self._serve(peer, name)
        except RaftosError:
            data = b""
            self._send(
                peer, generation, SnapshotPiece(message.index, message.index_term, message.offset, data)
            )
            return
        piece = (generation, message.offset)
        if piece in serving.reading:
            return
        serving.reading.add(piece)
        needs_check = (serving.is_sent or serving.has_failed) and message.offset == 0

        def read() -> bytes:
            if needs_check:
                self._store.check(name)
            return self._store.read(name, message.offset, self._piece_bytes)

        def send(data: bytes | RaftosError) -> None:
            serving.reading.discard(piece)
            if isinstance(data, RaftosError):
                self._on_read_error(peer, serving, data, again=needs_check and serving.has_failed)
                data = b""
            elif needs_check:
                serving.has_failed = False
            serving.is_sent = message.offset + len(data) >= serving.pin.stored.size_bytes
            self._send(
                peer, generation, SnapshotPiece(message.index, message.index_term, message.offset, data)
            )

        self._work(read, send)

    def _serve(self, peer: str, name: str) -> _Serving:
        """Pin the snapshot that a follower downloads, and return that transfer. Raises SnapshotFailed."""
        serving = self._serving.get(peer)
        if serving is None or serving.pin.stored.name != name:
            pin = self._store.pin(name)
            self._stop_serving(peer)
            serving = self._serving[peer] = _Serving(pin, self._now)
        serving.requested_at = self._now
        return serving

    def _on_read_error(self, peer: str, serving: _Serving, error: RaftosError, *, again: bool) -> None:
        """Handle a read error on the leader: delete the snapshot if it is corrupt or keeps failing.

        `again` means that this is a repeated failure, which counts only if `peer` is still downloading the
        file.
        """
        if isinstance(error, CorruptSnapshot) or (again and self._serving.get(peer) is serving):
            self._discard(serving.pin.stored.name, error)
        else:
            serving.has_failed = True
            log.warning("reading a snapshot failed", peer=peer, reason=error.message)

    def _discard(self, name: str, error: RaftosError) -> None:
        """Stop serving a damaged snapshot and delete it, or followers would download it forever."""
        log.error("a snapshot is damaged; creating another", snapshot=name, reason=error.message)
        for peer in [peer for peer, each in self._serving.items() if each.pin.stored.name == name]:
            self._stop_serving(peer)
        self._work(lambda: self._store.discard(name), self._on_discarded)

    def _on_discarded(self, failure: RaftosError | None) -> None:
        if failure is None:
            self._lost()
        else:
            log.warning("the damaged snapshot cannot be deleted yet", reason=failure.message)

    def _stop_serving(self, peer: str) -> None:
        serving = self._serving.pop(peer, None)
        if serving is not None:
            serving.pin.release()

    def needed_index(self) -> int | None:
        """The lowest index of any snapshot being served, after which the log must be retained; or None."""
        return min((each.pin.stored.header.index for each in self._serving.values()), default=None)

    def tick(self, now: float, matched: Callable[[str], int]) -> None:
        """Request more pieces and expire idle transfers. `matched` returns a follower's match index."""
        self._now = now
        fetch = self._fetch
        if fetch is not None and fetch.has_timed_out(now):
            self._abort(fetch, "no member offers it any more")
        elif fetch is not None and fetch.incoming is not None and not fetch.is_whole:
            self._request_pieces(fetch)
        for peer, serving in list(self._serving.items()):
            if serving.reading:
                # A read for this follower is still in progress, so the follower is not idle.
                serving.requested_at = now
            elif not serving.is_installed and matched(peer) >= serving.pin.stored.header.index:
                serving.requested_at = now
                serving.is_installed = True
            elif now > serving.ends_at:
                self._stop_serving(peer)


def _is_same(one: Offer, other: Offer) -> bool:
    """Return whether two offers are for the same file on the same member, even over different connections."""
    return replace(one, generation=0) == replace(other, generation=0)
