"""The supervisor's record of started and finished commands, as JSON lines.

    {"run": ID, "boot": "...", "uid": 0, "mark": "...", "kind": "cgroup", "note": ...}   about to start
    {"run": ID, "pid": 4711, "ticks": 88123}                                            started
    {"run": ID, "end": {...}}                                                           ended
    {"run": ID, "forgotten": true}                                                      reported

It has to outlive the keeper, not the machine: what ran before this boot runs no more, so nothing waits for
the disk. A line that a full disk cut short is taken back, and one that was cut short otherwise is skipped.
"""

from __future__ import annotations

import errno
import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

COMPACT_BYTES = 1024 * 1024

encode = json.JSONEncoder(separators=(",", ":")).encode
"""One for all: `json.dumps` would make another one for each line."""


class Record:
    def __init__(self, file: Path) -> None:
        self._file = file
        self.known: dict[str, dict[str, Any]] = {}
        """Each run that is not forgotten, with `end` once it has ended."""
        for line in self._lines():
            self._learn(line)
        self._open()
        self._compact()

    def note(self, line: dict[str, Any]) -> None:
        """Raises OSError; then nothing was noted."""
        encoded = _encoded(line)
        if os.write(self._descriptor, encoded) != len(encoded):
            os.ftruncate(self._descriptor, self._bytes)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._bytes += len(encoded)
        self._learn(line)
        if self._bytes > COMPACT_BYTES and self._bytes > 4 * self._begun_bytes:
            self._compact()

    def remember(self, line: dict[str, Any]) -> None:
        """The same, but known to this keeper even if the disk is full."""
        try:
            self.note(line)
        except OSError:
            self._learn(line)
        if not self.known:  # An agent that finds nothing on record needs no keeper.
            os.ftruncate(self._descriptor, 0)
            self._bytes = 0

    def _learn(self, line: dict[str, Any]) -> None:
        if line.get("forgotten"):
            self.known.pop(line["run"], None)
        else:
            self.known.setdefault(line["run"], {}).update(line)

    def _lines(self) -> list[dict[str, Any]]:
        if not self._file.exists():
            return []
        with self._file.open("rb") as file:
            return [json.loads(line) for line in file if line.endswith(b"}\n")]

    def _compact(self) -> None:
        """Write the file anew, with what is known only; on a full disk it stays as it is."""
        draft = self._file.with_name(f"{self._file.name}.new")
        with suppress(OSError):
            draft.write_bytes(b"".join(map(_encoded, self.known.values())))
            draft.replace(self._file)
            os.close(self._descriptor)
            self._open()

    def _open(self) -> None:
        """Raises OSError."""
        self._descriptor = os.open(self._file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        self._begun_bytes = self._bytes = os.fstat(self._descriptor).st_size


def _encoded(line: dict[str, Any]) -> bytes:
    return encode(line).encode() + b"\n"
