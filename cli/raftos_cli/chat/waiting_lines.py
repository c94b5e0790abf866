"""Hands over the lines of a stream in groups: those that have arrived together, without waiting for more."""

from __future__ import annotations

import io
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftos.common.textinput import read_lines

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

READ_BYTES = 1 << 16
"""The capacity of a pipe, so one read takes all that is waiting in it."""


class _AnnouncedReads(io.RawIOBase):
    """Calls `before_read` whenever its reader needs more input, which may block."""

    def __init__(self, stream: io.BufferedIOBase, before_read: Callable[[], None]) -> None:
        self._stream = stream
        self._before_read = before_read

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        self._before_read()
        return self._stream.readinto1(buffer)


def for_waiting_lines(
    stream: io.BufferedIOBase, limit_bytes: int, handle: Callable[[list[str]], None]
) -> None:
    """Call `handle` with each group of lines, in order. It gets the lines before a bad one too."""
    waiting: list[str] = []

    def hand_over() -> None:
        lines = waiting.copy()
        waiting.clear()
        if lines:
            handle(lines)

    try:
        for line in read_lines(
            io.BufferedReader(_AnnouncedReads(stream, hand_over), READ_BYTES), limit_bytes
        ):
            waiting.append(line)  # noqa: PERF402 - the reader empties the list between two lines
    finally:
        hand_over()
