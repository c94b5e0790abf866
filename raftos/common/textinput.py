"""Bounded reading of user-supplied files and standard input.

Text is UTF-8, or UTF-16 or UTF-32 with a byte order mark. The mark is dropped, and CRLF and CR become LF.
Other encodings are rejected, never guessed. Reading stops one byte past the limit. Errors name the input
but never quote it, since it may be a secret.
"""

from __future__ import annotations

import codecs
import io
import os
import re
import select
import sys
from collections.abc import Iterator
from functools import partial
from itertools import chain
from typing import IO

from raftos.errors import InvalidInput, TooLarge

Source = str | os.PathLike[str] | IO[bytes]
"""A path, or an open binary stream such as `sys.stdin.buffer`. A stream is left open."""

MAX_SECRET_BYTES = 64 << 10
"""The limit for a file that holds a token, password or key."""

WARNINGS = "raftos.input"
"""The logger of warnings about input that is accepted but is probably a mistake."""

_BLOCK_BYTES = 1 << 20
_LINE_END = re.compile(rb"[\r\n]")
# Byte order marks by encoding. UTF-32 is tested first, as its little-endian mark starts with UTF-16's.
_WIDE_ENCODINGS = {
    "UTF-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "UTF-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
}


def warn(message: str) -> None:
    """Log a warning to WARNINGS, which goes to stderr by default. Unlike `warnings.warn`, it never raises."""
    import logging

    logging.getLogger(WARNINGS).warning(message)


def name_of(source: Source) -> str:
    """Return the name to show for an input in error messages: its path, or "stdin"."""
    if isinstance(source, str | os.PathLike):
        return os.fspath(source)
    name = getattr(source, "name", None)
    return name if isinstance(name, str) and name != "<stdin>" else "stdin"


def read_bytes(source: Source, limit_bytes: int) -> bytes:
    """Read an input byte for byte. Raises TooLarge past the limit, OSError if it is unreadable."""
    if isinstance(source, str | os.PathLike):
        # `Path.open` would normalize the path, and error messages should show it as typed.
        with open(source, "rb") as stream:  # noqa: PTH123
            return read_bytes(stream, limit_bytes)
    content = bytearray()
    while True:
        wanted = min(_BLOCK_BYTES, limit_bytes + 1 - len(content))
        block = source.read(wanted)
        if block == b"":
            break
        if not block:  # `read` returned None: the stream is non-blocking and has no data yet.
            select.select([source], [], [])
            continue
        content += block
        if len(content) > limit_bytes:
            raise TooLarge(f"{name_of(source)} is larger than the limit of {limit_bytes:,} bytes")
        if len(block) < wanted and source.isatty() and _is_blocking(source):
            # A short read from a terminal means Ctrl-D was pressed; another read would wait for a second.
            break
    return bytes(content)


def read_text(source: Source, limit_bytes: int) -> str:
    """Read an input as text with LF line ends. Raises like `read_bytes` and `decode`."""
    return decode(read_bytes(source, limit_bytes), name_of(source))


def decode(content: bytes, name: str, *, first_line: int = 1) -> str:
    """Decode text and normalize its line ends. Raises InvalidInput for an unsupported encoding."""
    encoding = wide_encoding(content) or "UTF-8"
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = first_line + _with_lf(content[: error.start].decode(encoding, "replace")).count("\n")
        guess = " (it may be Windows-1252 or Latin-1)" if encoding == "UTF-8" else ""
        raise InvalidInput(f"{name}, line {line}: not valid {encoding}{guess}; save it as UTF-8") from None
    if "\0" in text:
        raise InvalidInput(
            f"{name} contains NUL bytes: it is binary, or UTF-16 without a byte order mark; save it as UTF-8"
        )
    return _with_lf(text.lstrip("\ufeff"))


def wide_encoding(content: bytes) -> str | None:
    """Return "UTF-16" or "UTF-32" if `content` starts with that encoding's byte order mark, else None."""
    return next((name for name, marks in _WIDE_ENCODINGS.items() if content.startswith(marks)), None)


def read_lines(stream: IO[bytes], limit_bytes: int, *, keep_bytes: bool = False) -> Iterator[str]:
    """Yield lines of at most `limit_bytes` without their ends, as they arrive. Raises like `read_text`.

    UTF-8 input is not read ahead, so another reader can continue after any line. The limit applies to a line
    as UTF-8, whatever its encoding. With `keep_bytes`, UTF-16 and UTF-32 are rejected, and bytes that are not
    UTF-8 are kept as surrogates, as in command-line arguments.
    """
    name = name_of(stream)
    first = _next_line(stream, limit_bytes)
    lines: Iterator[bytes] = chain([first], iter(partial(_next_line, stream, limit_bytes), b""))
    if encoding := wide_encoding(first):
        if keep_bytes:
            raise InvalidInput(f"{name} is {encoding}; save it as UTF-8")
        lines = _as_utf8_lines(lines, encoding, name, limit_bytes)
    for number, line in enumerate(lines if first else (), 1):
        if len(line.rstrip(b"\r\n")) > limit_bytes:
            raise TooLarge(f"{name}, line {number}: longer than the limit of {limit_bytes:,} bytes")
        if keep_bytes and b"\0" not in line:
            yield line.decode("utf-8-sig", "surrogateescape").rstrip("\r\n")
        else:
            yield from decode(line, name, first_line=number).removesuffix("\n").split("\n")


def _as_utf8_lines(blocks: Iterator[bytes], encoding: str, name: str, limit_bytes: int) -> Iterator[bytes]:
    """Convert blocks of text to lines of UTF-8. A line past the limit is yielded before it is complete."""
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(encoding)(), translate=True)
    line = bytearray()
    number = 1
    for block in chain(blocks, [b""]):
        try:
            text = decoder.decode(block, final=not block)
        except UnicodeError:
            raise InvalidInput(f"{name}, line {number}: not valid {encoding}; save it as UTF-8") from None
        for part in text.encode().splitlines(keepends=True):
            line += part
            if line.endswith(b"\n") or len(line) > limit_bytes:
                yield bytes(line)
                line = bytearray()
                number = number + 1
    if line:
        yield bytes(line)


def _next_line(stream: IO[bytes], limit_bytes: int) -> bytes:
    line = bytearray()
    while len(line) <= limit_bytes and (ahead := _peek(stream)[: limit_bytes + 1 - len(line)]):
        end = _LINE_END.search(ahead)
        line += stream.read(end.end() if end else len(ahead))
        if end:
            if end[0] == b"\r" and _peek(stream).startswith(b"\n"):
                line += stream.read(1)
            break
    return bytes(line)


def _peek(stream: IO[bytes]) -> bytes:
    if hasattr(stream, "peek"):
        if (buffered := stream.peek(1)) or _is_blocking(stream):
            return bytes(buffered)
        select.select([stream], [], [])
        return bytes(stream.peek(1))
    ahead = stream.read(io.DEFAULT_BUFFER_SIZE)
    stream.seek(-len(ahead), os.SEEK_CUR)
    return ahead


def _is_blocking(stream: IO[bytes]) -> bool:
    """Whether reads from `stream` block, so that an empty read means the end of the input.

    A parent process may have left stdin non-blocking.
    """
    if sys.platform == "win32":
        return True
    try:
        return os.get_blocking(stream.fileno())
    except OSError:  # The stream has no descriptor.
        return True


def _with_lf(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")
