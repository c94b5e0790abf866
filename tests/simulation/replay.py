"""Replays the committed log on a fresh state machine.

The clients' results, the watchers' events and the members' tables are checked against the replay.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from raftos.state.clock import DIFFERENCE_MS
from raftos.state.command import Command, Ok, Result, decode_result, is_ok
from raftos.state.db_files import current_file
from raftos.state.domain import Domain
from raftos.state.domains.table import command_decoder
from raftos.state.events import EventBatch
from raftos.state.machine import Machine
from tests.simulation.history import History, Violation
from tests.simulation.ledger import Ledger
from tests.state_rows import all_rows

BATCH_ENTRIES = 97
"""Entries per apply batch in the replay, which differs from the members' batching."""

_decode_entry = msgspec.msgpack.Decoder(tuple[int, int, int, list[tuple[bytes, msgspec.Raw]]]).decode


class Done(NamedTuple):
    """A committed command, with the result of its first application."""

    command: Command
    result: Result
    revision: int
    """The command's revision if it succeeded; otherwise the previous revision."""
    time_ms: int
    wall_ms: int
    """The wall-clock time shown to users for this command."""

    @property
    def value(self) -> dict[str, Any] | None:
        """The command's return value; None if it was rejected."""
        return self.result.value if isinstance(self.result, Ok) else None


class Replay:
    """All committed commands in order, with their results and events."""

    def __init__(self, history: History, folder: Path, domains: Sequence[Domain]) -> None:
        self.done: dict[bytes, Done] = {}
        self.told: list[EventBatch] = []
        self.folder = folder
        self._revision = self._time_ms = self._ahead_ms = 0
        machine = Machine(folder, cluster_id="simulated", domains=domains)
        machine.on_events(self.told.extend)
        indexes = range(1, max(history.committed) + 1)
        for start in range(0, len(indexes), BATCH_ENTRIES):
            entries = [(index, history.committed[index]) for index in indexes[start : start + BATCH_ENTRIES]]
            for (_, payload), results in zip(entries, machine.apply(entries), strict=True):
                self._note(payload, results)
        if machine.revision != self._revision:
            raise Violation(f"{self._revision} commands succeeded, but the revision is {machine.revision}")
        self.position = machine.applied_index, machine.state_hash
        machine.close()

    def _note(self, payload: bytes, results: list[bytes]) -> None:
        _, time_ms, wall_ms, requests = _decode_entry(payload) if payload else (0, 0, 0, [])
        if time_ms > self._time_ms:
            self._time_ms = time_ms
            if abs(wall_ms - time_ms - self._ahead_ms) >= DIFFERENCE_MS:
                self._ahead_ms = wall_ms - time_ms
        shown_ms = self._time_ms + self._ahead_ms
        for (request_id, body), result in zip(requests, results, strict=True):
            if request_id not in self.done:
                self._revision += is_ok(result)
                command: Command = command_decoder.decode(body)
                self.done[request_id] = Done(
                    command, decode_result(result), self._revision, self._time_ms, shown_ms
                )

    def check_answers(self, history: History) -> None:
        """Check that every client received the result that the replay gives."""
        for asked in history.asked:
            if asked.result is not None and self.done[asked.id].result != asked.result:
                raise Violation(f"{asked.command} was answered {asked.result}, but did {self.done[asked.id]}")

    def check_ledger(self, ledger: Ledger) -> None:
        """Check that the members produced exactly the events of the replay."""
        if self.told != list(ledger.entries.values()):
            raise Violation("what members told is not what the agreed log tells")

    def check_tables(self, folder: Path) -> None:
        """Check that a member has the same rows as the replay in every table, including the search index."""
        ours, theirs = dict(_tables(self.folder)), dict(_tables(folder))
        differing = [name for name in ours | theirs if ours.get(name) != theirs.get(name)]
        if differing:
            raise Violation(f"{folder.name} keeps other rows in {', '.join(sorted(differing))}")


def _tables(folder: Path) -> Iterator[tuple[str, bytes]]:
    """Each table's name and a digest of its rows."""
    with closing(sqlite3.connect(current_file(folder))) as db:
        for name, rows in all_rows(db, segments=False).items():
            yield name, blake2b(repr(rows).encode(), digest_size=16).digest()
