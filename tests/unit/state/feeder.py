"""A test driver that applies log entries to a state machine, in place of consensus."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any

from raftos.state import db_files, storage
from raftos.state.command import Command, Ok, Query, Result, decode_result, encode_entry, encode_request
from raftos.state.domain import Domain
from raftos.state.domains.table import DOMAINS
from raftos.state.machine import Machine
from raftos.state.reader import Reader
from tests.state_rows import all_rows

START_MS = 1_700_000_000_000


def request_id(created_ms: int, number: int) -> bytes:
    """Return a deterministic request id in the format that clients use."""
    return created_ms.to_bytes(6, "big") + b"\x70\x00\x80\x00" + number.to_bytes(6, "big")


class Feeder:
    """Drives one state machine: builds and applies entries, runs queries, and reopens it."""

    def __init__(
        self,
        folder: Path,
        *,
        domains: Sequence[Domain] = DOMAINS,
        max_requests: int = 250_000,
        cluster_id: str = "",
    ) -> None:
        self._settings: dict[str, Any] = {
            "domains": domains,
            "max_requests": max_requests,
            "cluster_id": cluster_id,
        }
        self.folder = folder
        self.machine = Machine(folder, **self._settings)
        self.now_ms = START_MS
        self.ahead_ms = 0
        """How far the leader's wall clock is ahead of cluster time."""
        self._ids = 0
        self._reader: Reader | None = None

    def new_id(self, created_ms: int | None = None) -> bytes:
        self._ids += 1
        return request_id(self.now_ms if created_ms is None else created_ms, self._ids)

    def entry(self, *requests: tuple[bytes, Command]) -> bytes:
        """Encode the requests as one log entry at the cluster time `now_ms`."""
        encoded = [encode_request(*request) for request in requests]
        return encode_entry(self.now_ms, encoded, self.now_ms + self.ahead_ms)

    def apply(self, *payloads: bytes) -> list[list[bytes]]:
        """Apply entry payloads in one call, and return the encoded results of each."""
        first = self.machine.applied_index + 1
        return self.machine.apply(list(enumerate(payloads, first)))

    def send(self, *requests: tuple[bytes, Command]) -> list[Result]:
        """Apply requests as one entry, and return their results."""
        [results] = self.apply(self.entry(*requests))
        return [decode_result(result) for result in results]

    def do(self, *commands: Command) -> list[Result]:
        """Apply commands as one entry under new request ids, and return their results."""
        return self.send(*((self.new_id(), command) for command in commands))

    def ok(self, command: Command) -> Any:
        """Apply one command, assert that it succeeds, and return its result's value."""
        [result] = self.do(command)
        assert isinstance(result, Ok), result
        return result.value

    def keep_reader(self) -> Reader:
        """Answer all queries on one connection, which is faster. `reopen` and `close` close it."""
        self._reader = self.machine.reader()
        return self._reader

    def _reading(self):
        return nullcontext(self._reader) if self._reader else closing(self.machine.reader())

    def ask(self, query: Query) -> Any:
        with self._reading() as reader:
            return reader.query(query)

    def due(self, now_ms: int | None = None, **leading) -> list[Command]:
        """Return the commands that the domains want proposed at this cluster time."""
        with self._reading() as reader:
            return reader.due(self.now_ms if now_ms is None else now_ms, **leading)

    def reopen(self) -> None:
        """Close the machine without a final save, as a process exit does, and open it again."""
        if self._reader:
            self._reader.close()
        self.machine.close()
        self.machine = Machine(self.folder, **self._settings)
        if self._reader:
            self.keep_reader()

    def rows(self, *, segments: bool = True) -> dict[str, list[tuple[Any, ...]]]:
        """Return all rows of all tables, by table name."""
        db = storage.connect_reader(db_files.current_file(self.folder))
        try:
            return all_rows(db, segments=segments)
        finally:
            db.close()

    def close(self) -> None:
        """Check the invariants, then close the machine."""
        if self._reader:
            self._reader.close()
        self.machine.check()
        self.machine.close()


def refuse_commits(action, verb, *_):
    return (
        sqlite3.SQLITE_DENY if (action, verb) == (sqlite3.SQLITE_TRANSACTION, "COMMIT") else sqlite3.SQLITE_OK
    )
