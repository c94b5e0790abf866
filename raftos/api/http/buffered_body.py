"""A request body that is buffered whole, within the member's memory budget (`member/admission.py`).

Once more than `SMALL_BYTES` have arrived, the rest is read only after memory was reserved for it. A rejected
body is read and discarded, so that the client gets the error and can keep its connection. The request is not
authenticated yet, so addresses take turns, and then the credentials that one address presents.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from raftos.common.fair_queue import FairQueue, Ticket

SMALL_BYTES = 16 * 1024
WAIT_S = 10.0
"""The deadline of a request that states none."""
RECEIVE_S = 0.5
"""A request that takes longer to arrive, to get its connection's turn or to be authenticated gives up its
reservation, so that it cannot block others. The server's limit on all buffered bodies still applies.
"""


class BufferedBody:
    __slots__ = ("_timer", "pieces", "size_bytes", "ticket", "waited_s")

    def __init__(self) -> None:
        self.pieces: list[bytes] = []
        self.size_bytes = 0
        self.waited_s = 0.0
        self.ticket: Ticket | None = None
        self._timer: asyncio.TimerHandle | None = None

    def append(self, piece: bytes) -> None:
        self.size_bytes += len(piece)
        if self.ticket is None or self.ticket.error is None:
            self.pieces.append(piece)

    @property
    def is_waiting(self) -> bool:
        return self.ticket is not None and self.ticket.decided is not None

    def reserve(
        self,
        queue: FairQueue,
        remote: str,
        headers: dict[bytes, bytes],
        size_bytes: int,
        resume: Callable[[], None] | None,
    ) -> None:
        """Claim memory, unless it is claimed. `resume` continues reading; None for a complete body."""
        if (ticket := self.ticket) is not None:
            if resume is not None or ticket.error is not None:
                return
            if self._timer is not None:
                self._timer.cancel()
            if ticket.is_admitted and ticket.cost == size_bytes:
                return
            ticket.release()  # It was too slow, or its size was not known.
        stated = headers.get(b"raftos-timeout-ms", b"")[:6]
        began_s = time.monotonic()
        deadline = began_s - self.waited_s + (int(stated) / 1000 if stated.isdigit() else WAIT_S)
        credential = headers.get(b"authorization")
        self.ticket = claim = queue.request(remote, credential, size_bytes, deadline, self.size_bytes)

        def decided(_: object = None) -> None:
            self.waited_s += time.monotonic() - began_s
            if claim.error is not None:
                self.pieces.clear()
            elif resume is not None:
                self._timer = asyncio.get_running_loop().call_later(RECEIVE_S, claim.release)
            if resume is not None:
                resume()

        if claim.decided is None:
            decided()
        else:
            claim.decided.add_done_callback(decided)

    def take(self) -> bytes:
        """Return the whole body, and empty the buffer."""
        pieces, self.pieces = self.pieces, []
        return b"".join(pieces)

    def release(self) -> None:
        """Discard the body, and release its memory reservation."""
        self.pieces.clear()
        if self.ticket is not None:
            self.ticket.release()
