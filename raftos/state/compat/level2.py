"""Commands that level 2 rejects and later levels accept."""

from __future__ import annotations

from raftos.levels import LOCK_KEYS_SINCE
from raftos.state.command import Command, Rejected
from raftos.state.domains import kv

_KEY_WRITES = (kv.Put, kv.Delete, kv.Touch, kv.DeletePrefix, kv.Txn)


def precheck(command: Command, level: int) -> Rejected | None:
    """Reject a write to a lock's key, as feature levels below `LOCK_KEYS_SINCE` do; otherwise return None."""
    if (
        level < LOCK_KEYS_SINCE
        and isinstance(command, _KEY_WRITES)
        and command.value_level() == LOCK_KEYS_SINCE
    ):
        return Rejected(
            "invalid", f"keys under {kv.LOCKED} are locks, which `raftos lock` takes and releases"
        )
    return None
