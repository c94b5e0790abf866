"""Bounded reading of user-supplied files and standard input.

Text is UTF-8, or UTF-16 or UTF-32 with a byte order mark. The mark is dropped, and CRLF and CR become LF.
Other encodings are rejected, never guessed. Reading stops one byte past the limit. Errors name the input
but never quote it, since it may be a secret.
"""

from __future__ import annotations

import codecs
import os
from collections.abc import Iterator
from typing import IO

from raftos.errors import InvalidInput, TooLarge

Source = str | os.PathLike[str] | IO[bytes]
"""A path, or an open binary stream such as `sys.stdin.buffer`. A stream is left open."""

MAX_SECRET_BYTES = 64 << 10
"""The limit for a file that holds a token, password or key."""

_BLOCK_BYTES = 1 << 20
# UTF-32 comes first: its little-endian mark starts with that of UTF-16.
_WIDE_ENCODINGS = {
    "UTF-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "UTF-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
}


def name_of(source: Source) -> str:
    """The name of an input in messages."""
    if isinstance(source, str | os.PathLike):
        return os.fspath(source)
    name = getattr(source, "name", None)
    return name if isinstance(name, str) and name != "<stdin>" else "stdin"


def read_bytes(source: Source, limit_bytes: int) -> bytes:
    """Read an input byte for byte. Raises TooLarge past the limit, OSError if it is unreadable."""
    if isinstance(source, str | os.PathLike):
        with open(source, "rb") as stream:  # noqa: PTH123 - the stream keeps the name as it was typed
            return read_bytes(stream, limit_bytes)
    content = bytearray()
    while block := source.read(wanted := min(_BLOCK_BYTES, limit_bytes + 1 - len(content))):
        content += block
        if len(content) > limit_bytes:
            raise TooLarge(f"{name_of(source)} is larger than the limit of {limit_bytes:,} bytes")
        if len(block) < wanted and source.isatty():
            break  # Another read would need a second Ctrl-D.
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
    """`UTF-16` or `UTF-32` if the content starts with the byte order mark of one."""
    return next((name for name, marks in _WIDE_ENCODINGS.items() if content.startswith(marks)), None)


def read_lines(stream: IO[bytes], limit_bytes: int) -> Iterator[str]:
    """Yield lines of at most `limit_bytes` without their ends, as they arrive. Raises like `read_text`.

    UTF-8 input is not read ahead, so another reader can continue after any line. UTF-16 and UTF-32 are
    read whole, and the limit applies to the whole.
    """
    name, number = name_of(stream), 0
    while line := _next_line(stream, limit_bytes):
        number += 1
        if len(line.rstrip(b"\r\n")) > limit_bytes:
            raise TooLarge(f"{name}, line {number}: longer than the limit of {limit_bytes:,} bytes")
        if number == 1 and wide_encoding(line):
            line += read_bytes(stream, limit_bytes)
        yield from decode(line, name, first_line=number).removesuffix("\n").split("\n")


def _next_line(stream: IO[bytes], limit_bytes: int) -> bytes:
    line = bytearray()
    while len(line) <= limit_bytes and (byte := stream.read(1)):
        line += byte
        if byte == b"\r" and _peek(stream) == b"\n":
            line += stream.read(1)
        if byte in b"\r\n":
            break
    return bytes(line)


def _peek(stream: IO[bytes]) -> bytes:
    if hasattr(stream, "peek"):
        return bytes(stream.peek(1)[:1])
    byte = stream.read(1)
    stream.seek(-len(byte), os.SEEK_CUR)
    return byte


def _with_lf(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")
