"""Guards the keys of locks against `kv del` and `kv txn`."""

from __future__ import annotations

from collections.abc import Iterable

from raftos_cli.common.base import Invocation
from raftos_cli.common.confirm import confirm_unusual


def confirm_lock_deletion(run: Invocation, keys: Iterable[str], *, yes: bool) -> None:
    """Guard against deleting these keys or prefixes if any is under `lock/`."""
    from raftos.state.domains.kv import LOCKED

    if any(key.startswith(LOCKED) for key in keys):
        problem = f"deleting a key under {LOCKED} frees a lock whose holder may still be running"
        confirm_unusual(run, problem, "use `raftos lock release`", yes=yes)
