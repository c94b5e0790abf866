"""A loopback HTTP server that stands for a chat's webhook, or for a service that expects heartbeats."""

from __future__ import annotations

import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

SECRET = "T0PSECRET"
"""The part of the URLs that must appear nowhere else."""
HANG = 0
"""The status with which the receiver never responds."""


class Receiver(ThreadingHTTPServer):
    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        origin = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.webhook = f"{origin}/hook/{SECRET}?a=b"
        self.heartbeat_url = f"{origin}/ping/{SECRET}"
        self.status = 200
        self.requests = []
        """The method, path and headers of every request."""
        self.messages = []
        """The bodies of the POSTs that it has accepted."""
        self.closing = threading.Event()

    @property
    def heartbeats(self) -> int:
        return sum(request[:2] == ("GET", f"/ping/{SECRET}") for request in self.requests)

    def statuses(self, alarm: str, node: str | None = None) -> list[str]:
        return [each["status"] for each in self.messages if (each["alarm"], each["node"]) == (alarm, node)]


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        receiver = self.server
        status = receiver.status
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        receiver.requests.append((self.command, self.path, self.headers))
        if status == HANG:
            receiver.closing.wait()
            return
        if status == 200 and self.command == "POST":
            receiver.messages.append(json.loads(body))
        with suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Location", f"/moved/{SECRET}")
            self.end_headers()

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def receiving(tls: ssl.SSLContext | None = None) -> Iterator[Receiver]:
    with Receiver(tls) as receiver:
        thread = threading.Thread(target=receiver.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield receiver
        finally:
            receiver.closing.set()
            receiver.shutdown()
            thread.join()
