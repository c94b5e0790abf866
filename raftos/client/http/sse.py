"""An incremental parser of server-sent events (WHATWG HTML, 9.2.6).

It differs from the standard in two ways. Data stays bytes, for the JSON decoders. A message has an id only if
its own block has one, instead of inheriting the last id seen, because members use the id to mark the last
event of a revision.
"""

from __future__ import annotations

import msgspec

MAX_BLOCK_BYTES = 4 * 1024 * 1024
"""The maximum size of one message; members never send a larger one."""

_BYTE_ORDER_MARK = b"\xef\xbb\xbf"


class Message(msgspec.Struct, frozen=True):
    """One server-sent event: its name (`message` by default), its data and its id, if any."""

    event: str
    data: bytes
    id: str | None = None


class MessageParser:
    """Parses bytes into complete messages. A block is emitted only when an empty line terminates it."""

    def __init__(self) -> None:
        self._line = b""
        self._after_return = False
        self._at_start = True
        self._event = b""
        self._id: bytes | None = None
        self._data: list[bytes] = []
        self._block_bytes = 0

    def feed(self, piece: bytes) -> list[Message]:
        """Return the messages that `piece` completes. Raises ValueError if a message is too long."""
        messages: list[Message] = []
        for line in self._lines(piece):
            self._block_bytes += len(line)
            name, _, value = line.partition(b":")
            # Comments, unknown fields and `retry` are ignored; the client has its own reconnect backoff.
            if name == b"data":
                self._data.append(value.removeprefix(b" "))
            elif name == b"event":
                self._event = value.removeprefix(b" ")
            elif name == b"id" and b"\0" not in value:
                self._id = value.removeprefix(b" ")
            elif not line:
                self._end_block(messages)
        if self._block_bytes + len(self._line) > MAX_BLOCK_BYTES:
            raise ValueError(f"a message has more than {MAX_BLOCK_BYTES} bytes")
        return messages

    def _lines(self, piece: bytes) -> list[bytes]:
        """Return the lines that `piece` completes, without their terminators (LF, CR or CRLF)."""
        if self._after_return and piece:
            # The previous piece ended in CR, so a leading LF completes that CRLF and is not an empty line.
            piece = piece.removeprefix(b"\n")
            self._after_return = False
        self._line += piece
        if self._at_start:
            if _BYTE_ORDER_MARK.startswith(self._line):
                return []  # So far the data is only a byte order mark or a prefix of one.
            self._line = self._line.removeprefix(_BYTE_ORDER_MARK)
            self._at_start = False
        lines = self._line.splitlines()
        self._after_return = self._line.endswith(b"\r")
        is_complete = self._after_return or self._line.endswith(b"\n")
        self._line = lines.pop() if lines and not is_complete else b""
        return lines

    def _end_block(self, messages: list[Message]) -> None:
        """Append the message that an empty line has ended, if it has data, and reset the parser."""
        if self._data:
            stated = None if self._id is None else _text(self._id)
            messages.append(Message(_text(self._event) or "message", b"\n".join(self._data), stated))
        self._event = b""
        self._id = None
        self._data = []
        self._block_bytes = 0


def _text(value: bytes) -> str:
    return value.decode("utf-8", "replace")
