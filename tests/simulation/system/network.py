"""Simulated TCP: ordered byte streams that can be delayed, throttled and reset. Buffers are unbounded."""

from __future__ import annotations

import asyncio
import errno
import math
from collections import deque
from contextlib import contextmanager

LATENCY_S = 0.0003
RETRANSMIT_S = 0.1
SEGMENT_BYTES = 16 * 1024
"""A throttled link delivers a write in pieces of this size."""
EOF, RESET = "eof", "reset"


class Network:
    def __init__(self, runtime):
        self.runtime = runtime
        self.listeners = {}
        self.endpoints = {}
        self.connections = []
        """The client's host, the server's host and the port of every connection so far."""
        self._rules = []
        self.slow_links = {}
        """By receiving host and server port."""

    @contextmanager
    def delayed(self, senders, receivers, delay_s=math.inf, port=None):
        """Delay one direction between hosts, by default until the block ends. `port` is the server's."""
        rule = (senders, receivers, delay_s, port)
        self._rules.append(rule)
        try:
            yield
        finally:
            self._rules.remove(rule)

    @contextmanager
    def throttled(self, receiver, bytes_per_s, port):
        """Limit what a host receives on all its connections with this server port together."""
        self.slow_links[receiver, port] = SlowLink(bytes_per_s)
        try:
            yield
        finally:
            del self.slow_links[receiver, port]

    def delay_s(self, sender, receiver, port):
        return sum(
            delay_s
            for senders, receivers, delay_s, only in self._rules
            if sender is not receiver and sender in senders and receiver in receivers and only in {None, port}
        )

    def bind(self, host, port):
        self.listeners[host, port] = Listener(self.runtime.current, (host, port))
        return self.listeners[host, port]

    async def connect(self, process, protocol_factory, address):
        await asyncio.sleep(2 * LATENCY_S)
        while (listener := self.listeners.get(address)) and not process.is_killed:
            ends, port = (process.host, listener.process.host), address[1]
            if self.delay_s(*ends, port) + self.delay_s(*reversed(ends), port) == math.inf:
                await asyncio.sleep(RETRANSMIT_S)
                continue
            if listener.is_closed or listener.process.is_killed:
                break
            near, far = Endpoint(self, process, port), Endpoint(self, listener.process, port)
            self.connections.append((*ends, port))
            near.peer, far.peer = far, near
            listener.backlog.put_nowait(far)
            return near.attach(protocol_factory())
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")

    def disconnect(self, process, port=None):
        """Reset a process's connections, and drop what it has not received."""
        for endpoint in list(self.endpoints):
            if endpoint.process is process and port in {None, endpoint.port}:
                endpoint.end(RESET, _reset_error())


class SlowLink:
    """A link on which the connections take turns, one segment at a time."""

    def __init__(self, bytes_per_s):
        self._bytes_per_s = bytes_per_s
        self._free_s = 0.0

    def reserve(self, now_s, size_bytes):
        """Return when a segment will have arrived."""
        self._free_s = max(self._free_s, now_s) + size_bytes / self._bytes_per_s
        return self._free_s


class Segment(bytes):
    """Bytes that have had their turn on a slow link."""


def _reset_error():
    return ConnectionResetError(errno.ECONNRESET, "Connection reset by peer")


class Listener:
    def __init__(self, process, address):
        self.process, self._address = process, address
        self.backlog = asyncio.Queue()
        self.is_closed = False

    def getsockname(self):
        return self._address

    def close(self):
        self.is_closed = True


class Endpoint(asyncio.Transport):
    """One end of a connection: an accepted socket at first, and a transport after `attach`."""

    def __init__(self, network, process, port):
        super().__init__()
        self._network, self.process, self.port = network, process, port
        self.peer = self._protocol = self._timer = None
        self._incoming = deque()
        self.moved_bytes = 0
        """Stands in for the kernel's counters of a connection."""
        self._is_paused = self._is_closed = False
        network.endpoints[self] = None

    def attach(self, protocol):
        self._protocol = protocol
        protocol.connection_made(self)
        if self._is_closed:
            self.process.call_soon(protocol.connection_lost, _reset_error())
        self._schedule()
        return self, protocol

    def write(self, data):
        if data:
            self._send(bytes(data))

    def write_eof(self):
        self._send(EOF)

    def close(self):
        self.end(EOF)

    def abort(self):
        if self.get_write_buffer_size() and not self._is_closed:
            self.peer._incoming.clear()
        self.end(RESET)

    def end(self, signal, error=None):
        if not self._is_closed:
            self._send(signal)
            self._is_closed = True
            del self._network.endpoints[self]
            if self._protocol is not None:
                self.process.call_soon(self._protocol.connection_lost, error)

    def _send(self, item):
        if not (self._is_closed or self.peer._is_closed):
            runtime = self._network.runtime
            delay_s = self._network.delay_s(self.process.host, self.peer.process.host, self.port)
            delay_s = (delay_s if delay_s < math.inf else 0) + LATENCY_S * runtime.random.uniform(0.5, 1.5)
            self.peer._incoming.append((runtime.now_s + self.process.stalled_s + delay_s, item))
            self.peer._schedule()

    def _schedule(self):
        if self._incoming and self._timer is None and self._protocol is not None and self.is_reading():
            self._timer = self.process.call_at(self.process.local_s(self._incoming[0][0]), self._receive)

    def _receive(self):
        if (
            self.is_reading()
            and self._network.delay_s(self.peer.process.host, self.process.host, self.port) == math.inf
        ):
            self._timer = self.process.call_later(RETRANSMIT_S, self._receive)
            return
        while (
            self._incoming
            and self.is_reading()
            and self._incoming[0][0] <= self._network.runtime.now_s + 1e-6
        ):
            self._deliver(*self._incoming.popleft())
        self._timer = None
        self._schedule()

    def _await_turn(self, link, due_s, data):
        if len(data) > SEGMENT_BYTES:
            self._incoming.appendleft((due_s, data[SEGMENT_BYTES:]))
        segment = Segment(data[:SEGMENT_BYTES])
        self._incoming.appendleft((link.reserve(self._network.runtime.now_s, len(segment)), segment))

    def _deliver(self, due_s, item):
        link = self._network.slow_links.get((self.process.host, self.port))
        if link and not isinstance(item, Segment | str):
            self._await_turn(link, due_s, item)
            return
        self.moved_bytes += len(item)
        self.peer.moved_bytes += len(item)
        if item is RESET:
            self.end(RESET, _reset_error())
        elif item is EOF:
            if not self._protocol.eof_received():
                self.close()
        elif isinstance(self._protocol, asyncio.BufferedProtocol):
            buffer = self._protocol.get_buffer(-1)
            size = min(len(buffer), len(item))
            buffer[:size] = item[:size]
            if size < len(item):
                self._incoming.appendleft((due_s, item[size:]))
            self._protocol.buffer_updated(size)
        else:
            self._protocol.data_received(item)

    def is_closing(self):
        return self._is_closed

    def is_reading(self):
        return not (self._is_paused or self._is_closed)

    def pause_reading(self):
        self._is_paused = True

    def resume_reading(self):
        self._is_paused = False
        self._schedule()

    def get_protocol(self):
        return self._protocol

    def set_protocol(self, protocol):
        self._protocol = protocol

    def get_extra_info(self, name, default=None):
        return (self.peer.process.host.address, self.port) if name == "peername" else default

    def can_write_eof(self):
        return True

    def get_write_buffer_size(self):
        """Return the bytes that wait for a slow link."""
        if (self.peer.process.host, self.port) not in self._network.slow_links:
            return 0
        return sum(len(item) for _, item in self.peer._incoming)

    def get_write_buffer_limits(self):
        return 0, 0

    def _ignore(self, *_arguments, **_options):
        """Socket options have no effect."""

    setblocking = setsockopt = set_write_buffer_limits = _ignore
