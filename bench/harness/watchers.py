"""A lightweight client that runs a thousand watchers against one member.

    python -m bench.harness.watchers --endpoint URL --watchers 1000

Prints `ready` when all streams are open, and reads them until stdin is closed and they are idle. Then prints
one JSON object with the number of events and whether every watcher received all of them. One stream is
decompressed and checked for gaps in its revisions; the others must have the same checksum.
"""

from __future__ import annotations

import argparse
import os
import re
import selectors
import socket
import ssl
import sys
import zlib
from contextlib import suppress
from urllib.parse import urlsplit

import msgspec

from raftos.client.contexts import resolve

READ_BYTES = 256 * 1024
QUIET_S = 1.0


class Crowd(msgspec.Struct, frozen=True):
    """The watchers' result. `complete` means that each received every revision's event, in order."""

    watchers: int
    events: int
    bytes_each: int
    complete: bool


class Stream:
    """One watcher's connection and checksum. After the initial chunks, all watchers receive the same
    bytes.
    """

    def __init__(self, connection: socket.socket, *, keep: bool) -> None:
        self.connection = connection
        self.checksum = 0
        self.size_bytes = 0
        self.kept: list[bytes] | None = [] if keep else None

    def forget(self) -> None:
        """Discard the bookmarks that arrived while the other streams were being opened."""
        self.connection.setblocking(False)
        with suppress(BlockingIOError, ssl.SSLWantReadError):
            while self.connection.recv(READ_BYTES):
                pass

    def read(self) -> bool:
        try:
            data = self.connection.recv(READ_BYTES)
        except ssl.SSLWantReadError:  # Only part of a record has arrived.
            return True
        self.checksum = zlib.crc32(data, self.checksum)
        self.size_bytes += len(data)
        if self.kept is not None:
            self.kept.append(data)
        return bool(data)


def open_stream(host: str, port: int, token: str, tls: ssl.SSLContext | None, *, keep: bool) -> Stream:
    """Open an event stream, and read it up to and including its first bookmark."""
    connection = socket.create_connection((host, port))
    if tls:
        connection = tls.wrap_socket(connection)
    connection.sendall(
        f"GET /v1/events HTTP/1.1\r\nHost: {host}:{port}\r\nAuthorization: Bearer {token}\r\n"
        "Accept-Encoding: gzip\r\n\r\n".encode()
    )
    head = b""
    while not (b"bookmark" in head and head.endswith(b"\n\n\r\n")):
        data = connection.recv(READ_BYTES)
        if not data or b" 200 " not in head + data:
            raise RuntimeError(f"no stream: {(head + data)[:400]!r}")
        head += data
    return Stream(connection, keep=keep)


def unchunked(data: bytes) -> bytes:
    parts = []
    at = 0
    while at < len(data):
        end = data.index(b"\r\n", at)
        size = int(data[at:end], 16)
        parts.append(data[end + 2 : end + 2 + size])
        at = end + 4 + size
    return b"".join(parts)


def revisions(stream: Stream) -> list[int]:
    """Return the revisions of a stream's events, without bookmarks. Its blocks decompress independently."""
    body = unchunked(b"".join(stream.kept or ()))
    text = zlib.decompressobj(-zlib.MAX_WBITS).decompress(body).decode()
    messages = [message for message in text.split("\n\n") if "event: bookmark" not in message]
    return [
        int(found[1]) for message in messages if (found := re.search(r"^id: (\d+)$", message, re.MULTILINE))
    ]


def watch(streams: list[Stream]) -> None:
    """Read all streams until stdin is closed and no data arrives for QUIET_S."""
    selector = selectors.DefaultSelector()
    for stream in streams:
        selector.register(stream.connection, selectors.EVENT_READ, stream)
    selector.register(sys.stdin, selectors.EVENT_READ)
    is_stopping = False
    while True:
        ready = selector.select(QUIET_S if is_stopping else None)
        if not ready:
            return
        for key, _ in ready:
            if key.data is None:
                is_stopping = True
                selector.unregister(sys.stdin)
            elif not key.data.read():
                raise RuntimeError("a stream ended")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--endpoint", required=True)
    parser.add_argument("--watchers", type=int, default=1_000)
    arguments = parser.parse_args()
    parts = urlsplit(arguments.endpoint)
    token = resolve([arguments.endpoint], None).token
    tls = ssl._create_unverified_context() if parts.scheme == "https" else None  # noqa: S323, SLF001 - our own
    streams = [
        open_stream(parts.hostname or "", parts.port or 0, token, tls, keep=number == 0)
        for number in range(arguments.watchers)
    ]
    for stream in streams:
        stream.forget()
    print("ready", flush=True)
    watch(streams)
    ids = revisions(streams[0])
    same = len({(stream.size_bytes, stream.checksum) for stream in streams}) == 1
    complete = same and bool(ids) and ids == list(range(ids[0], ids[0] + len(ids)))
    crowd = Crowd(len(streams), len(ids), streams[0].size_bytes, complete)
    print(msgspec.json.encode(crowd).decode(), flush=True)
    os._exit(0)  # Skip closing a thousand sockets one by one.


if __name__ == "__main__":
    main()
