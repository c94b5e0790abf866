"""A transport that can be cut: nothing passes in either direction, not even the end of the connection.

As with TCP, a connection that both ends keep open continues without loss after the partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, cast

HIGH_WATER_BYTES = 64 * 1024


class Gate(asyncio.Protocol):
    """Stands in for the transport of `protocol`. While it is cut, it is also the real transport's protocol.

    Otherwise, received data goes directly from the real transport to `protocol`.
    """

    def __init__(self, protocol: asyncio.BaseProtocol, on_connected: Callable[[Gate], None]) -> None:
        self._protocol: asyncio.BaseProtocol = protocol
        """Deleted while the gate is open: a reference cycle would keep closed connections in memory."""
        self._on_connected = on_connected
        self._is_cut = False
        self._is_reading = True
        self._is_abandoned = False
        """Whether the protocol closed the connection while it was cut."""
        self._has_gap = False
        self._unsent = bytearray()
        self._has_unsent_eof = False
        self._transport: asyncio.Transport

    @property
    def is_disconnected(self) -> bool:
        """Whether the real transport has ended, which the protocol of a cut gate does not know."""
        return self._transport.is_closing()

    def cut(self) -> None:
        if not self._is_cut and not self.is_disconnected:
            self._is_cut = True
            self._protocol = self._transport.get_protocol()
            self._transport.pause_reading()
            self._transport.set_protocol(self)

    def restore(self) -> None:
        if not self._is_cut:
            return
        if self._is_abandoned or self._has_gap or self.is_disconnected:
            self.abort()
            self._transport.abort()
            return
        if len(self._unsent) > HIGH_WATER_BYTES:
            self._protocol.resume_writing()
        self._open()
        self._transport.write(bytes(self._unsent))
        self._unsent.clear()
        if self._has_unsent_eof:
            self._transport.write_eof()
        if self._is_reading:
            self._transport.resume_reading()

    def _open(self) -> None:
        self._is_cut = False
        self._transport.set_protocol(self._protocol)
        del self._protocol

    # Called by the real transport.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        protocol = self._protocol
        self._open()
        self._on_connected(self)
        protocol.connection_made(cast("asyncio.Transport", self))

    def data_received(self, _data: bytes) -> None:
        """Uvloop starts reading after `connection_made`, even if paused. The stream now has a gap."""
        self._has_gap = True

    def resume_writing(self) -> None:
        if not self._is_abandoned:
            self._protocol.resume_writing()

    # Called by the protocol.

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__.get("_transport"), name)

    def write(self, data: bytes) -> None:
        if not self._is_cut:
            self._transport.write(data)
        elif not self._is_abandoned:
            self._unsent += data
            if len(self._unsent) > HIGH_WATER_BYTES:
                self._protocol.pause_writing()

    def writelines(self, pieces: Iterable[bytes]) -> None:
        if self._is_cut:
            self.write(b"".join(pieces))
        else:
            self._transport.writelines(pieces)

    def write_eof(self) -> None:
        if self._is_cut:
            self._has_unsent_eof = True
        else:
            self._transport.write_eof()

    def get_write_buffer_size(self) -> int:
        return len(self._unsent) + self._transport.get_write_buffer_size()

    def pause_reading(self) -> None:
        self._is_reading = False
        if not self._is_cut:
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        self._is_reading = True
        if not self._is_cut:
            self._transport.resume_reading()

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol if self._is_cut else self._transport.get_protocol()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        if self._is_cut:
            self._protocol = protocol
        else:
            self._transport.set_protocol(protocol)

    def is_closing(self) -> bool:
        return self._is_abandoned if self._is_cut else self._transport.is_closing()

    def close(self) -> None:
        if self._is_cut:
            self.abort()
        else:
            self._transport.close()

    def abort(self) -> None:
        if not self._is_cut:
            self._transport.abort()
        elif not self._is_abandoned:
            self._is_abandoned = True
            self._unsent.clear()
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)
