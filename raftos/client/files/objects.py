"""The blocking client's file objects, built on `io`.

A writer commits when its `with` block exits, or without a block on `close`. It never commits after its block
has raised, after a failed write, or when it is garbage-collected.
"""

from __future__ import annotations

import io
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Self, TypeVar

from raftos.client.arguments import warn_once
from raftos.client.blocking import Background, Work
from raftos.client.files.handles import AsyncReading, AsyncWriting
from raftos.client.files.modes import only_reads
from raftos.errors import Conflict, InvalidInput
from raftos.state.domains.files import CHUNK_BYTES

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

BUFFER_BYTES = 64 << 10

Value = TypeVar("Value")


class Reading(io.RawIOBase):
    """A reader for one version of a file. After a seek, it reads ahead only as much as it has read since."""

    mode = "rb"

    def __init__(self, background: Background, reading: AsyncReading) -> None:
        self._background = background
        self._reading = reading
        self.opened = background.run(reading.opened())
        self._at = self._window_at = 0
        self._window = memoryview(b"")
        self._run_bytes = CHUNK_BYTES

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        if (at := (0, self._at, self.opened.size_bytes)[whence] + offset) < 0:
            raise InvalidInput("cannot seek before the start of a file")
        self._at = at
        return at

    async def _fetch(self, size_bytes: int) -> bytes:
        """Read from the cluster at the current position."""
        await self._reading.seek(self._at)
        return await self._reading.read(size_bytes)

    def _take(self, size_bytes: int) -> memoryview:
        """Return the next bytes from the read-ahead window, refilling it if necessary."""
        start = self._at - self._window_at
        if not 0 <= start < len(self._window) and self._at < self.opened.size_bytes:
            self._run_bytes = self._run_bytes + start if start == len(self._window) else 0
            wanted_bytes = max(size_bytes + BUFFER_BYTES, min(self._run_bytes, CHUNK_BYTES))
            self._window = memoryview(self._background.run(self._fetch(wanted_bytes)))
            self._window_at = self._at
            start = 0
        content = self._window[start : start + size_bytes]
        self._at += len(content)
        if len(self._window) > 2 * CHUNK_BYTES:  # Do not retain a large read.
            self._window = memoryview(bytes(self._window[len(content) :]))
            self._window_at = self._at
        return content

    def readall(self) -> bytes:
        """Read the rest in one request; the default implementation reads 8 KiB at a time."""
        if self._at - self._window_at >= 0 and self._window_at + len(self._window) == self.opened.size_bytes:
            return bytes(self._take(len(self._window)))
        content = self._background.run(self._fetch(-1))
        self._at += len(content)
        return content

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        return _read_into(buffer, self._take)

    def close(self) -> None:
        self._window = memoryview(b"")
        super().close()


def _read_into(buffer: WriteableBuffer, read: Callable[[int], bytes | memoryview]) -> int:
    view = memoryview(buffer).cast("B")
    content = read(len(view))
    view[: len(content)] = content
    return len(content)


class Writing(io.RawIOBase):
    """A binary file for writing, and with `+` for reading too. Small writes are buffered."""

    def __init__(self, background: Background, writing: AsyncWriting, mode: str = "wb") -> None:
        self._background = background
        self._writing = writing
        self._mode = mode
        self._is_finished = self._in_block = self._has_gap = self._has_written = False
        self._pending = bytearray()
        self._lock = threading.RLock()
        background.run(writing.__aenter__())

    def _send(self, data: bytearray | memoryview) -> None:
        """Pass data to the async writer. After a failure, every later write raises Conflict."""
        if self._has_gap:
            raise Conflict("part of this file could not be written; restart the upload")
        if data:
            self._has_gap = self._has_written = True
            self._background.run(self._writing.write(data))
            self._has_gap = False
            self._pending = bytearray()

    def _require_open(self) -> None:
        if self._is_finished:
            raise ValueError("I/O operation on closed file")

    def _call(self, method: Callable[..., Work[Value]], *args: object) -> Value:
        """Send the buffered writes, and then run a method of the async writer."""
        with self._lock:
            self._require_open()
            self._send(self._pending)
            return self._background.run(method(*args))

    def readable(self) -> bool:
        return "+" in self._mode

    def seekable(self) -> bool:
        # Without this, `TextIOWrapper` has no `tell`, and misplaces a byte order mark.
        return "+" in self._mode or "b" not in self._mode

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._call(self._writing.tell)

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        return self._call(self._writing.seek, offset, whence)

    def truncate(self, size: int | None = None, /) -> int:
        return self._call(self._writing.truncate, size)

    def read(self, size: int | None = -1, /) -> bytes:
        return self._call(self._writing.read, -1 if size is None else size)

    def readall(self) -> bytes:
        return self.read()

    def readline(self, size: int | None = -1, /) -> bytes:
        """Read a line in one call; the default implementation reads a byte at a time."""
        return self._call(self._writing.readline, -1 if size is None else size)

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        return _read_into(buffer, self.read)

    def write(self, data: Any, /) -> int:
        view = memoryview(data).cast("B")
        with self._lock:
            self._require_open()
            # The first write is not buffered, so that a file that is never closed gets its warning.
            if self._has_written and len(self._pending) + len(view) < BUFFER_BYTES:
                self._pending += view
            else:
                self._send(self._pending)
                self._send(view)
        return len(view)

    def discard(self) -> None:
        """Drop the changes, unless they are committed."""
        if not self._is_finished:
            self._is_finished = True
            self._background.run(self._writing.abandon())

    def close(self) -> None:
        # Inside a `with` block, leave the commit to `__exit__`: a wrapper such as `TextIOWrapper` closes this
        # file even after an error.
        super().close()
        with self._lock:
            if not (self._is_finished or self._in_block):
                try:
                    self._call(self._writing.commit)
                    self._is_finished = True
                finally:
                    self.discard()

    def __enter__(self) -> Self:
        self._in_block = True
        return super().__enter__()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._in_block = False
        if kind is not None:
            self.discard()
        self.close()

    def __del__(self) -> None:
        self._is_finished = True


class TextWriting(io.TextIOWrapper):
    """Text over a `Writing`, which does the buffering and decides when to commit."""

    def __init__(self, file: Writing, **options: Any) -> None:
        self._file = file
        super().__init__(file, write_through=True, **options)  # type: ignore[arg-type]

    def seekable(self) -> bool:
        return self.readable()

    def write(self, text: Any, /) -> int:
        if isinstance(text, str):
            return super().write(text)
        count = self._file.write(text)
        warn_once("bytes were written to a file in text mode; add 'b' to the `mode` of `files.open`")
        return count

    def __enter__(self) -> Self:
        self._file.__enter__()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._file.__exit__(kind)

    def __del__(self) -> None:
        """Unlike the base class, do not close the file, which would commit it."""


@io.IOBase.register
class FileProxy:
    """Forwards everything to a file."""

    def __init__(self, file: Any) -> None:
        self._file = file

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._file)

    def __next__(self) -> Any:
        return next(self._file)

    def __enter__(self) -> Self:
        self._file.__enter__()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._file.__exit__(kind)


def open_object(
    background: Background,
    handle: Callable[[str], AsyncReading | AsyncWriting],
    mode: str,
    **text: str | None,
) -> Any:
    """Return the file object for a mode. `text` has the options of `TextIOWrapper`."""
    file = handle("rb" if only_reads(mode) else mode)
    given = {name: value for name, value in text.items() if value is not None}
    options: dict[str, Any] = {"encoding": "utf-8"}
    for name, value in given.items():
        if "b" in mode:
            raise InvalidInput(f"`{name}` needs a text mode, not {mode!r}")
        options[name] = value
        try:
            io.TextIOWrapper(io.BytesIO(), **options)
        except (LookupError, TypeError, ValueError) as error:
            raise InvalidInput(f"`{name}`: {error}") from None
    if isinstance(file, AsyncReading):
        reader = io.BufferedReader(Reading(background, file), BUFFER_BYTES)
        return reader if "b" in mode else io.TextIOWrapper(reader, **options)
    writer = Writing(background, file, mode)
    if "b" in mode:
        return writer
    text_writer = TextWriting(writer, **options)
    # Programs for 0.4, where every mode was binary, may give the file to pyarrow, which rejects TextIOBase.
    return text_writer if given else FileProxy(text_writer)
