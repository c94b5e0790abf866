"""Serves both codecs on one port: a connection that starts with HTTP/2's preface carries gRPC."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from raftos.api.http.connection import Connection, Request
from raftos.api.http.responses import Response
from raftos.errors import RaftosError
from raftos.gateways.etcd.grpc.connection import Application, Http2Connection

_PREFACE = b"PRI"


class DualConnection(Connection):
    """An HTTP/1.1 connection that passes everything to an `Http2Connection` once it has seen the preface."""

    def __init__(
        self,
        answer: Callable[[Request], Awaitable[Response]],
        grpc: Application,
        connections: set[Connection],
    ) -> None:
        super().__init__(answer, connections)
        self._grpc: Application | None = grpc
        self._first_bytes: bytes | None = b""
        self._http2: Http2Connection | None = None

    def data_received(self, data: bytes) -> None:
        if self._first_bytes is not None:
            self._first_bytes = data = self._first_bytes + data
            if len(data) < len(_PREFACE):
                return
            self._first_bytes = None
            if data.startswith(_PREFACE) and self._grpc is not None:
                self._http2 = Http2Connection(self._grpc, self._transport, self.remote, self.should_dismiss)
        if self._http2:
            self._http2.data_received(data)
        else:
            super().data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._http2 is not None:
            self._http2.connection_lost()
            self._http2 = None

    def reject_and_close(self, error: RaftosError) -> None:
        super().reject_and_close(error)
        self._grpc = None

    def pause_writing(self) -> None:
        if self._http2:
            self._http2.pause_writing()
        else:
            super().pause_writing()

    def resume_writing(self) -> None:
        if self._http2:
            self._http2.resume_writing()
        else:
            super().resume_writing()

    @property
    def held_bytes(self) -> int:
        return self._http2.held_bytes if self._http2 else super().held_bytes

    @property
    def last_progress_s(self) -> float:
        return self._http2.input_s if self._http2 else super().last_progress_s

    def check_timeouts(self, now_s: float) -> None:
        if self._http2:
            self._http2.check_timeouts(now_s)
        else:
            super().check_timeouts(now_s)

    async def finish(self) -> None:
        await (self._http2.finish() if self._http2 else super().finish())
