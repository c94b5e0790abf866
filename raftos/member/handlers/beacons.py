"""Beacons: short-lived data announced by clients, such as who is present and who is typing.

Beacons are never in the log. Each member stores its own clients' beacons and sends them to its peers, so they
reach every member shortly, with or without a leader. A beacon has a topic, a name within the topic, a state,
and a TTL of at most a minute. A client stays visible by announcing again.

**Conflicts.** The latest beacon of a name wins: the one with the higher counter, then the greater origin
member id. The counter is a Lamport clock, so a client that moves to another member still overrides its old
beacon. It starts from the wall clock, above the values used before a restart; if that clock was set back, the
peers' acknowledgements raise it before the client announces again.

**Time.** Ages are sent as durations, because the hosts' clocks differ. An expired beacon is retained until it
is a minute old: otherwise an older beacon of that name, still alive on another member, could reappear.

| age                  | `listed` | stored, and sent to peers |
|----------------------|----------|---------------------------|
| below `ttl_ms`       | yes      | yes                       |
| below `MAX_TTL_MS`   | no       | yes                       |
| above                | no       | no                        |

**Replication.** A member sends each peer the beacons that it has not acknowledged, batched over
`BATCH_DELAY_S`, with one message in flight per peer. Failed sends are retried at a later `beat`, and a
restarted peer is sent everything. Members do not forward each other's beacons. An unresponsive peer delays no
others.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from itertools import takewhile

import msgspec

from raftos.consensus.base import Consensus
from raftos.errors import UNDECODABLE, InvalidInput, LimitReached, RaftosError
from raftos.rpc.beacons import MAX_TEXT_BYTES, MAX_TTL_MS
from raftos.rpc.beacons import Beacon as Shown
from raftos.state.limits import check_name, check_number, check_text

MAX_BEACONS = 10_000
MAX_NAMES = 1_000
"""Maximum beacons (short-lived presence records) per topic, so that a listing fits in one response."""
MAX_PER_MESSAGE = 200
"""Maximum presence records per peer message, so that it does not delay Raft traffic on the connection."""
BATCH_DELAY_S = 0.05
BEAT_S = 2.0
SEND_TIMEOUT_S = 1.0

ASK = b"beacons"
"""Prefix of the peer message that carries beacons (presence records); a space and the body follow."""


class Beacon(msgspec.Struct, frozen=True, kw_only=True):
    """A short-lived record, such as a client's presence.

    `origin` is the member at which it was announced; `announced_s` is on the local monotonic clock.
    """

    topic: str
    name: str
    state: str
    ttl_ms: int
    origin: str
    counter: int
    announced_s: float

    def age_ms(self, now_s: float) -> int:
        return max(0, int((now_s - self.announced_s) * 1000))

    def beats(self, other: Beacon) -> bool:
        """Return whether this beacon supersedes `other`, which has the same name."""
        return (self.counter, self.origin) > (other.counter, other.origin)


class _WireBeacon(msgspec.Struct, frozen=True, array_like=True):
    """A beacon (short-lived presence record) as sent to a peer."""

    topic: str
    name: str
    state: str
    ttl_ms: int
    age_ms: int
    counter: int


class _Ack(msgspec.Struct, frozen=True, array_like=True):
    """A peer's acknowledgement: a random id of its process, and the highest Lamport counter it has seen."""

    life: bytes
    counter: int


class _Peer(msgspec.Struct):
    """A peer's replication progress: its process id, and the last Lamport counter that it acknowledged."""

    life: bytes = b""
    counter: int = 0


_encode = msgspec.msgpack.Encoder().encode
_decode_beacons = msgspec.msgpack.Decoder(list[_WireBeacon]).decode
_decode_ack = msgspec.msgpack.Decoder(_Ack).decode


class Beacons:
    """Stores beacons (short-lived presence records) and sends them to peers, outside the Raft log.

    Use it only on the event loop. `now` returns monotonic seconds.
    """

    def __init__(
        self, member_id: str, consensus: Consensus, *, now: Callable[[], float] = time.monotonic
    ) -> None:
        self._member_id = member_id
        self._consensus = consensus
        self._now = now
        self._incarnation = os.urandom(8)
        self._counter = time.time_ns() // 1_000
        self._topics: dict[str, dict[str, Beacon]] = {}
        self._count = 0
        self._own: dict[tuple[str, str], Beacon] = {}
        """The presence records announced by this member's own clients, by (topic, name), oldest first."""
        self._peers: dict[str, _Peer] = {}
        self._in_flight: dict[str, asyncio.Task[None]] = {}
        self._send_timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return self._count

    def announce(self, topic: str, name: str, state: str, ttl_ms: int) -> None:
        """Publish `state` under a name for `ttl_ms` milliseconds, replacing the name's previous beacon.

        Raises InvalidInput, TooLarge, and LimitReached if there is no capacity for a new name.
        """
        check_name("topic", topic, MAX_TEXT_BYTES)
        check_name("name", name, MAX_TEXT_BYTES)
        check_text("state", state, MAX_TEXT_BYTES)
        check_number("ttl_ms", ttl_ms, 1, MAX_TTL_MS)
        if not self._has_room(topic, name):
            raise LimitReached(
                f"the limit of {MAX_NAMES} beacons per topic or {MAX_BEACONS} in total is reached; they "
                "expire within a minute, so try again then"
            )
        self._counter += 1
        self._put(
            Beacon(
                topic=topic,
                name=name,
                state=state,
                ttl_ms=ttl_ms,
                origin=self._member_id,
                counter=self._counter,
                announced_s=self._now(),
            )
        )
        self._schedule_send()

    def listed(self, topic: str) -> list[Shown]:
        """Return a topic's unexpired presence records, sorted by name; their `member` field is a member id.

        Raises InvalidInput, TooLarge.
        """
        check_name("topic", topic, MAX_TEXT_BYTES)
        now_s = self._now()
        found = [
            Shown(
                topic=topic,
                name=beacon.name,
                state=beacon.state,
                member=beacon.origin,
                age_ms=age_ms,
                ttl_ms=beacon.ttl_ms,
            )
            for beacon in self._topics.get(topic, {}).values()
            if (age_ms := beacon.age_ms(now_s)) < beacon.ttl_ms
        ]
        return sorted(found, key=lambda beacon: beacon.name)

    # Storing beacons (presence records) in memory.

    def _has_room(self, topic: str, name: str) -> bool:
        """Return whether a beacon of this name can be stored without exceeding a limit."""
        names = self._topics.get(topic, {})
        return name in names or (self._count < MAX_BEACONS and len(names) < MAX_NAMES)

    def _put(self, beacon: Beacon) -> None:
        self._drop(beacon.topic, beacon.name)
        self._topics.setdefault(beacon.topic, {})[beacon.name] = beacon
        self._count += 1
        if beacon.origin == self._member_id:
            self._own[beacon.topic, beacon.name] = beacon

    def _drop(self, topic: str, name: str) -> None:
        names = self._topics.get(topic, {})
        if names.pop(name, None) is None:
            return
        self._count -= 1
        self._own.pop((topic, name), None)
        if not names:
            del self._topics[topic]

    def _delete_old(self) -> None:
        now_s = self._now()
        old = [
            beacon
            for names in self._topics.values()
            for beacon in names.values()
            if beacon.age_ms(now_s) >= MAX_TTL_MS
        ]
        for beacon in old:
            self._drop(beacon.topic, beacon.name)

    # Receiving from peers.

    async def receive(self, peer_id: str, body: bytes) -> bytes:
        """Store the presence records that a peer sent, and return an acknowledgement. Raises InvalidInput."""
        try:
            received = _decode_beacons(body)
        except UNDECODABLE as error:
            raise InvalidInput(f"this version cannot read the peer's beacons: {error}") from error
        now_s = self._now()
        for each in received:
            self._counter = max(self._counter, each.counter)
            if each.age_ms < MAX_TTL_MS:
                self._merge(_from_wire(peer_id, each, now_s))
        return _encode(_Ack(self._incarnation, self._counter))

    def _merge(self, beacon: Beacon) -> None:
        """Store a peer's beacon, unless a later one has its name or a limit is reached."""
        known = self._topics.get(beacon.topic, {}).get(beacon.name)
        if self._has_room(beacon.topic, beacon.name) and (known is None or beacon.beats(known)):
            self._put(beacon)

    # Sending to peers.

    async def beat(self) -> None:
        """Delete old presence records, and bring every peer up to date. Call this every `BEAT_S` seconds.

        A peer that has acknowledged everything still gets an empty message, to detect whether it has
        restarted.
        """
        self._delete_old()
        if self._own:
            for peer_id in self._peer_ids():
                self._start_sending(peer_id)
            await asyncio.gather(*self._in_flight.values())

    def _schedule_send(self) -> None:
        if self._send_timer is None:
            self._send_timer = asyncio.get_running_loop().call_later(BATCH_DELAY_S, self._send_to_peers)

    def _send_to_peers(self) -> None:
        self._send_timer = None
        for peer_id in self._peer_ids():
            if self._unacked(peer_id):
                self._start_sending(peer_id)

    def _peer_ids(self) -> list[str]:
        return [voter for voter in self._consensus.status().voters if voter != self._member_id]

    def _start_sending(self, peer_id: str) -> None:
        """Start sending to a peer, unless a message to it is already in flight."""
        if peer_id not in self._in_flight:
            task = self._in_flight[peer_id] = asyncio.create_task(self._send(peer_id))
            task.add_done_callback(lambda _: self._in_flight.pop(peer_id))

    async def _send(self, peer_id: str) -> None:
        """Send a peer the beacons that it has not acknowledged, and record its acknowledgement."""
        unacked = self._unacked(peer_id)
        now_s = self._now()
        body = _encode([_to_wire(beacon, now_s) for beacon in unacked])
        try:
            response = await self._consensus.ask(peer_id, b"%b %b" % (ASK, body), SEND_TIMEOUT_S)
            ack = _decode_ack(response)
        except (RaftosError, TimeoutError, *UNDECODABLE):
            return  # The peer is offline or incompatible; the periodic `beat()` retries.
        peer = self._peers.setdefault(peer_id, _Peer(ack.life))
        if peer.life != ack.life:
            self._peers[peer_id] = _Peer(ack.life)
        elif unacked:
            peer.counter = unacked[-1].counter
        self._counter = max(self._counter, ack.counter)
        if self._unacked(peer_id):
            self._schedule_send()

    def _unacked(self, peer_id: str) -> list[Beacon]:
        """Return the presence records that the peer has not acknowledged, oldest first, up to one message."""
        acked_counter = self._peers.get(peer_id, _Peer()).counter
        unacked = list(takewhile(lambda beacon: beacon.counter > acked_counter, reversed(self._own.values())))
        return unacked[-MAX_PER_MESSAGE:][::-1]

    def close(self) -> None:
        """Stop sending presence records to peers."""
        if self._send_timer is not None:
            self._send_timer.cancel()
        for task in self._in_flight.values():
            task.cancel()


def _to_wire(beacon: Beacon, now_s: float) -> _WireBeacon:
    age_ms = beacon.age_ms(now_s)
    return _WireBeacon(
        topic=beacon.topic,
        name=beacon.name,
        state=beacon.state,
        ttl_ms=beacon.ttl_ms,
        age_ms=age_ms,
        counter=beacon.counter,
    )


def _from_wire(origin: str, received: _WireBeacon, now_s: float) -> Beacon:
    return Beacon(
        topic=received.topic,
        name=received.name,
        state=received.state,
        ttl_ms=received.ttl_ms,
        origin=origin,
        counter=received.counter,
        announced_s=now_s - received.age_ms / 1000,
    )
