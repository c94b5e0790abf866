"""What this member tells the audit: commands of operators and admins, logins, and refusals once a minute.

An entry is written once it is known how the thing ended, and tried again until the cluster has taken it. A
member that is struck down in between takes the last moments with it.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any

import structlog

from raftos.errors import RaftosError, Unavailable
from raftos.member.member import Member
from raftos.rpc.base import MEMBER
from raftos.state.command import new_request_id
from raftos.state.domains.audit import MAX_NOTED, MAX_TEXT_BYTES, Note, Noted

MAX_WAITING = 10_000
RETRY_S = 1.0
SUBMIT_S = 5.0

_log = structlog.get_logger(__name__)


class Audit:
    """`refused` has how many strangers were turned away so far, by kind."""

    def __init__(self, member: Member, refused: Mapping[Any, int]) -> None:
        self._member = member
        self._refused = refused
        self._told: Counter[str] = Counter()
        self._waiting: list[Noted] = []
        self._wake = asyncio.Event()
        member.writes.on_done = self.note

    def note(self, who: str, address: str, action: str, subject: str, error: RaftosError | None) -> None:
        """Write down soon that something was done, or why it was not."""
        if len(self._waiting) < MAX_WAITING:
            texts = (who, address, action, subject, error.code if error else "ok")
            self._waiting.append(Noted(*map(_plain, texts)))
            self._wake.set()

    async def run(self) -> None:
        """Hand over what waits, until cancelled."""
        while True:
            await self._wake.wait()
            entries = tuple(self._waiting[:MAX_NOTED])
            await self._hand_over(Note(entries))
            del self._waiting[: len(entries)]
            if not self._waiting:
                self._wake.clear()

    async def _hand_over(self, note: Note) -> None:
        """Submit under one request id until it is taken: so it is taken once."""
        request_id = new_request_id(self._member.consensus.cluster_time_ms())
        while True:
            [outcome] = await self._member.submit(MEMBER, [(request_id, note)], time.monotonic() + SUBMIT_S)
            if not isinstance(outcome, Unavailable):
                break
            await asyncio.sleep(RETRY_S)
        if isinstance(outcome, RaftosError):  # It would be refused for ever.
            _log.warning("the audit lacks entries", count=len(note.entries), reason=outcome.message)

    async def sum_up(self) -> None:
        """Note how many were refused since the last time; to be called once a minute."""
        for kind, count in dict(self._refused).items():
            if more := count - self._told[kind]:
                self._told[kind] = count
                self.note("", self._member.config.name, "refused", f"{more} times: {kind}", None)


def _plain(text: str) -> str:
    """Text of others, without control characters and not too long."""
    shown = "".join(character if character.isprintable() else "?" for character in text)
    return shown.encode()[:MAX_TEXT_BYTES].decode(errors="ignore")
