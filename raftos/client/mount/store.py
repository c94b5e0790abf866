"""The mount's requests to the cluster. They block until their timeout, and raise RaftosError."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from io import FileIO
from typing import Any, NamedTuple, TypeVar

import msgspec

from raftos.client.blocking import Background
from raftos.client.contexts import Target
from raftos.client.core import Core
from raftos.client.files import links
from raftos.client.files.download import Download, read_range
from raftos.client.files.sender import Sender
from raftos.client.files.upload import file_source, upload
from raftos.errors import Conflict, NotFound, OutcomeUnknown
from raftos.state.command import Command
from raftos.state.domains.files import Attributes, Found, FoundFiles, Open, Opened, Walk

ATTEMPT_TIMEOUT_S = 1.0

Value = TypeVar("Value")
_decode_found = msgspec.msgpack.Decoder(FoundFiles).decode
_decode_opened = msgspec.msgpack.Decoder(Opened).decode


class Entry(NamedTuple):
    """A version of a file or link, or a folder."""

    is_folder: bool
    mtime_ns: int
    mode: int | None = None
    size_bytes: int = 0
    version: int = 0
    sha256: str = ""
    is_link: bool = False
    content: int = 0
    """The content id, which identifies a version without a SHA-256; 0 in a listing."""

    @classmethod
    def of_file(cls, found: Found | Opened) -> Entry:
        attributes = Attributes.from_headers(found.headers)
        return cls(
            False,
            found.modified_ms * 10**6 if attributes.mtime_ns is None else attributes.mtime_ns,
            attributes.mode,
            found.size_bytes,
            found.version,
            found.sha256,
            links.is_link(found.headers, found.size_bytes),
            getattr(found, "content", 0),
        )

    def with_attributes(self, mode: int | None, mtime_ns: int | None) -> Entry:
        return self._replace(
            mode=self.mode if mode is None else mode, mtime_ns=self.mtime_ns if mtime_ns is None else mtime_ns
        )

    def is_same_version(self, other: Entry) -> bool:
        return (self.version, self.sha256, self.size_bytes) == (other.version, other.sha256, other.size_bytes)


class Store:
    """Paths are absolute in the cluster."""

    def __init__(self, target: Target, timeout_s: float) -> None:
        self._core = Core(target, timeout_s=timeout_s, attempt_timeout_s=ATTEMPT_TIMEOUT_S)
        self._sender = Sender(self._core)
        self._background = Background(self._core.close)

    def close(self) -> None:
        self._background.stop()

    def _run(self, work: Coroutine[Any, Any, Value]) -> Value:
        return self._background.run(work)

    def submit(self, command: Command) -> None:
        self._run(self._core.command(command, lambda _: None))

    def list_page(self, path: str, after: str = "") -> FoundFiles:
        return self._run(self._core.query(Walk(path, after=after, deep=False), _decode_found))

    def find(self, path: str) -> Entry | None:
        """The current entry at a path, if any. A folder's has no attributes."""
        try:
            return Entry.of_file(self._run(self._core.query(Open(path), _decode_opened)))
        except NotFound:
            return None
        except Conflict:
            return Entry(True, 0)

    def start_read(self, path: str, entry: Entry, start: int, size_bytes: int) -> Future[bytes]:
        """The read fails if the version at the path has other contents."""
        opened = Opened(path, entry.version, entry.size_bytes, entry.sha256, 0, 0, entry.content, [], {})
        return self._background.start(read_range(self._core, opened, start, size_bytes))

    def download(self, path: str, entry: Entry, write: Callable[[memoryview], object]) -> None:
        done = self._run(Download(self._core, path, entry.version, write).run())
        if (done.sha256, done.size_bytes) != (entry.sha256, entry.size_bytes):
            raise Conflict(f"{path!r} was replaced")

    def read_link(self, path: str, entry: Entry) -> bytes:
        return self._run(links.read_link(self._core, path, entry.version))

    def put_link(self, path: str, target: bytes, mtime_ns: int) -> None:
        self._run(links.put_link(self._core, self._sender, path, target, mtime_ns, expect_version=0))

    def commit(self, path: str, file: FileIO, entry: Entry) -> Entry:
        """Store a file as the successor of `entry`, which has its size and attributes. Raises Conflict."""
        try:
            return self._commit_once(path, file, entry, is_retry=False)
        except OutcomeUnknown:  # The expected version makes a second attempt safe.
            return self._commit_once(path, file, entry, is_retry=True)

    def _commit_once(self, path: str, file: FileIO, entry: Entry, *, is_retry: bool) -> Entry:
        file.seek(0)
        source = file_source(file, entry.size_bytes)
        source.guard, source.attributes = None, Attributes(entry.mode, entry.mtime_ns)
        try:
            done = self._run(upload(self._core, self._sender, path, source, expect_version=entry.version))
        except Conflict:
            stored = self.find(path) if is_retry else None
            if stored and (stored.sha256, stored.mtime_ns) == (source.digest(), entry.mtime_ns):
                return stored
            raise
        return entry._replace(version=done.version, sha256=done.sha256)
