"""The supervisor's record of started and finished commands, as JSON lines.

    {"run": ID, "boot": "...", "uid": 0, "mark": "...", "kind": "cgroup", "note": ...}   about to start
    {"run": ID, "pid": 4711, "ticks": 88123}                                            started
    {"run": ID, "end": {...}}                                                           ended
    {"run": ID, "forgotten": true}                                                      reported

The record must survive a supervisor crash but not a reboot, which ends all commands, so it is never fsynced.
A line cut short by a full disk is truncated away; any other incomplete or damaged line is skipped on load.
"""

from __future__ import annotations

import errno
import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

COMPACT_BYTES = 1024 * 1024
"""A larger file is compacted once it has also grown fourfold, so that rewrites stay rare."""

encode = json.JSONEncoder(separators=(",", ":")).encode
"""A shared JSON encoder; `json.dumps` would create one for each line."""


class CommandRecord:
    def __init__(self, file: Path) -> None:
        self._file = file
        self.entries: dict[str, dict[str, Any]] = {}
        """For each command whose end is not yet acknowledged, its merged lines; with `end` once it has
        ended.
        """
        self._load()
        self._open()
        self._compact()

    def append(self, line: dict[str, Any]) -> None:
        """Append a line. Raises OSError, in which case the record is unchanged."""
        encoded = _encoded(line)
        if os.write(self._descriptor, encoded) != len(encoded):
            os.ftruncate(self._descriptor, self._bytes)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._bytes += len(encoded)
        self._apply(line)
        if self._bytes > COMPACT_BYTES and self._bytes > 4 * self._initial_bytes:
            self._compact()

    def append_best_effort(self, line: dict[str, Any]) -> None:
        """Append a line; if the disk is full, apply it in memory only."""
        try:
            self.append(line)
        except OSError:
            self._apply(line)
        if not self.entries:  # With an empty file, the next agent need not start a supervisor.
            os.ftruncate(self._descriptor, 0)
            self._bytes = 0

    def _apply(self, line: dict[str, Any]) -> None:
        """Merge a line into its run's entry in memory, or delete the entry if the line forgets the run."""
        if line.get("forgotten"):
            self.entries.pop(line["run"], None)
        else:
            self.entries.setdefault(line["run"], {}).update(line)

    def _load(self) -> None:
        """Read the entries from the file, skipping damaged lines."""
        is_damaged = False
        with suppress(FileNotFoundError), self._file.open("rb") as file:
            for line in file:
                try:
                    self._apply(json.loads(line.decode()))
                except (ValueError, LookupError, AttributeError):
                    is_damaged = True
        for entry in self.entries.values():
            if is_damaged or "end" not in entry:  # If its first line is lost, assume that a reboot ended it.
                entry.setdefault("boot", "")

    def _compact(self) -> None:
        """Rewrite the file without the commands whose end was acknowledged; on a full disk, leave it."""
        draft = self._file.with_name(f"{self._file.name}.new")
        with suppress(OSError):
            draft.write_bytes(b"".join(map(_encoded, self.entries.values())))
            draft.replace(self._file)
            os.close(self._descriptor)
            self._open()

    def _open(self) -> None:
        """Open the file for appending. Raises OSError."""
        self._descriptor = os.open(self._file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        self._bytes = os.fstat(self._descriptor).st_size
        self._initial_bytes = self._bytes


def _encoded(line: dict[str, Any]) -> bytes:
    return encode(line).encode() + b"\n"
