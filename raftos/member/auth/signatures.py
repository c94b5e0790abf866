"""Verifies the signatures of transfers before the log, as Ed25519 libraries disagree on edge cases."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from raftos.errors import Denied
from raftos.state.domains.ledger import Transfer


async def check_signatures(transfers: Iterable[Transfer], timeout_ms: int = 0) -> None:
    """Verify the signature of each signed transfer. Raises Denied.

    It yields to the event loop after each signature, so that a large batch delays no heartbeat.
    """
    for transfer in transfers:
        if (signature := transfer.signature) is not None:
            from raftos.ledger.wallet import is_signed

            if not is_signed(transfer.entry(timeout_ms=timeout_ms), signature.key, signature.anchor):
                raise Denied(f"the signature of the transfer {transfer.id!r} is invalid")
            await asyncio.sleep(0)
