"""Tailing, following and formatting the logs of a dev cluster's members.

A daemon logs one JSON object per line, which is displayed as `12:30:01 warning  event  key=value`. Other
lines, such as interpreter tracebacks, are displayed unchanged.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

BLOCK_BYTES = 64 * 1024
POLL_S = 0.1
_decode = msgspec.json.Decoder(dict[str, Any]).decode


def last_lines(file: Path, count: int) -> list[str]:
    """Return the last `count` lines of a file, reading backwards; empty if the file does not exist."""
    if count == 0 or not file.exists():
        return []
    with file.open("rb") as log:
        position = log.seek(0, 2)
        blocks = []
        line_ends = 0
        while position > 0 and line_ends <= count:
            step = min(BLOCK_BYTES, position)
            position = log.seek(position - step)
            blocks.append(log.read(step))
            line_ends += blocks[-1].count(b"\n")
    return b"".join(reversed(blocks)).decode(errors="replace").splitlines()[-count:]


class Follower:
    """Reads the complete lines that are appended to a file after this object is created."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.position = file.stat().st_size if file.exists() else 0

    def fresh(self) -> list[str]:
        """Return the lines appended since the last call, holding back an incomplete last line."""
        if not self.file.exists():
            return []
        with self.file.open("rb") as log:
            if log.seek(0, 2) < self.position:
                self.position = 0
            log.seek(self.position)
            added = log.read()
        whole = added[: added.rfind(b"\n") + 1]
        self.position += len(whole)
        return whole.decode(errors="replace").splitlines()


def tail(files: Mapping[str, Path], count: int, *, follow: bool) -> Iterator[tuple[str, str]]:
    """Yield the last `count` lines of several logs with their names, and then new ones if `follow`."""
    followers = {name: Follower(file) for name, file in files.items()}
    yield from _merged({name: last_lines(file, count) for name, file in files.items()})[-count:]
    while follow:
        yield from _merged({name: follower.fresh() for name, follower in followers.items()})
        time.sleep(POLL_S)


def _merged(logs: Mapping[str, list[str]]) -> list[tuple[str, str]]:
    """Merge by time. A line without one, as in a traceback, stays directly after its predecessor."""
    named = ([(name, line) for line in lines] for name, lines in logs.items())
    return list(heapq.merge(*named, key=lambda each: str((fields_of(each[1]) or {}).get("timestamp", ""))))


def fields_of(line: str) -> dict[str, Any] | None:
    """Parse a JSON log line; None if it is not a JSON object."""
    try:
        return _decode(line)
    except msgspec.MsgspecError:
        return None


def readable(line: str) -> str:
    """Format a log line for display."""
    fields = fields_of(line)
    if fields is None:
        return line
    clock = str(fields.get("timestamp", ""))[11:19]
    return f"{clock} {fields.get('level', 'info'):<8} {_format_event(fields)}".strip()


def _format_event(fields: dict[str, Any]) -> str:
    """Format a log record's event, followed by its extra fields as `key=value`. Names replace member ids."""
    fields = fields | fields.get("names", {})
    known = {"timestamp", "level", "event", "member", "names"}
    rest = " ".join(f"{name}={value}" for name, value in fields.items() if name not in known)
    return f"{fields.get('event', '')}  {rest}".strip()


def alarm(line: str) -> str | None:
    """Return the formatted event of a log line at level error or critical; otherwise None."""
    fields = fields_of(line)
    if fields is None or fields.get("level") not in {"error", "critical"}:
        return None
    return _format_event(fields)


def last_message(file: Path) -> str:
    """Return the last message in a daemon's log, which explains why it exited."""
    lines = [line for line in last_lines(file, 20) if line.strip()]
    if not lines:
        return "it logged no error"
    fields = fields_of(lines[-1])
    return str(fields.get("event", lines[-1])) if fields else lines[-1]
