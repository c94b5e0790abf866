"""Writes audit log entries: operator and admin commands, bulk deletions, logins, and rejection counts.

An entry is queued once the request's outcome is known, and is retried until it commits. Entries that are
still queued when the member crashes are lost, and so are the counts of `repeats.py`.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any

import msgspec
import structlog

from raftos.errors import RaftosError, Unavailable
from raftos.member.auth.repeats import RepeatedFailures
from raftos.member.member import Member
from raftos.rpc.base import MEMBER
from raftos.state.command import new_request_id
from raftos.state.domains.audit import MAX_NOTED, MAX_TEXT_BYTES, Note, Noted

MAX_WAITING = 10_000
RETRY_S = 1.0
SUBMIT_S = 5.0
STOP_S = 0.5
"""How long a stopping member waits for its last summaries. It may have no quorum."""

_log = structlog.get_logger(__name__)


class Audit:
    """Queues and commits this member's audit entries. `refused` counts rejected requests by kind."""

    def __init__(self, member: Member, refused: Mapping[Any, int]) -> None:
        self._member = member
        self._refused = refused
        self._reported: Counter[str] = Counter()
        self._waiting: list[Noted] = []
        self._repeats = RepeatedFailures()
        self.has_entries = asyncio.Event()
        self._flushed = asyncio.Event()
        member.writes.on_audit(self.note)

    def note(self, who: str, address: str, action: str, subject: str, error: RaftosError | None) -> None:
        """Queue an audit entry for an action and its outcome, or count it if it repeats a failure."""
        texts = (who, address, action, subject, error.code if error else "ok")
        entry = Noted(*map(_sanitize, texts))
        if error is None or not self._repeats.absorb(entry):
            self._queue(entry)

    def _queue(self, entry: Noted) -> None:
        """Queue an entry, or drop it if the queue is full."""
        if len(self._waiting) < MAX_WAITING:
            self._waiting.append(entry)
            self.has_entries.set()

    async def flush(self) -> None:
        """Commit the queued entries."""
        while entries := tuple(self._waiting[:MAX_NOTED]):
            await self._commit(Note(entries))
            del self._waiting[: len(entries)]
        self._flushed.set()

    async def _commit(self, note: Note) -> None:
        """Submit the entries, retrying under one request id so that they are committed once."""
        request_id = new_request_id(self._member.consensus.cluster_time_ms())
        while True:
            [outcome] = await self._member.submit(MEMBER, [(request_id, note)], time.monotonic() + SUBMIT_S)
            if not isinstance(outcome, Unavailable):
                break
            await asyncio.sleep(RETRY_S)
        # Retrying cannot fix this error: the transient ones have already been retried.
        if isinstance(outcome, RaftosError):
            _log.warning(
                "audit entries were rejected and are lost", count=len(note.entries), reason=outcome.message
            )

    def record_rejections(self) -> None:
        """Record the due summaries of rejections and failures. Call this once a minute."""
        for kind, count in dict(self._refused).items():
            if more := count - self._reported[kind]:
                self._reported[kind] = count
                self._repeats.add(Noted("", self._member.config.name, "refused", kind, "ok"), more)
        self._summarize(self._repeats.end_minute())

    async def finish(self) -> None:
        """Record the remaining counts before the member stops. The job that calls `flush` must still run."""
        counts = self._repeats.take_all()
        if not counts:
            return
        self._flushed.clear()
        self._summarize(counts)
        try:
            async with asyncio.timeout(STOP_S):
                await self._flushed.wait()
        except TimeoutError:
            _log.warning("audit entries were not committed before the stop", count=len(self._waiting))

    def _summarize(self, counts: list[tuple[Noted, int]]) -> None:
        """Queue one audit entry for each repeated failure, with its count."""
        for failure, count in counts:
            self._queue(
                msgspec.structs.replace(failure, subject=_sanitize(f"{count} times: {failure.subject}"))
            )


def _sanitize(text: str) -> str:
    """Sanitize untrusted text: replace control characters, and truncate it."""
    shown = "".join(character if character.isprintable() else "?" for character in text)
    return shown.encode()[:MAX_TEXT_BYTES].decode(errors="ignore")
