"""Guards the keys of locks against the `kv` commands that write or delete."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from raftos_cli.common.base import Invocation
from raftos_cli.common.confirm import confirm_unusual

if TYPE_CHECKING:
    from raftos.client import Client


def confirm_lock_deletion(run: Invocation, keys: Iterable[str], *, yes: bool) -> None:
    """Guard against deleting these keys or prefixes if any is under `lock/`."""
    from raftos.state.domains.kv import LOCKED

    if any(key.startswith(LOCKED) for key in keys):
        problem = f"deleting a key under {LOCKED} frees a lock whose holder may still be running"
        confirm_unusual(run, problem, "use `raftos lock release`", yes=yes)


def confirm_lock_overwrite(run: Invocation, client: Client, keys: Iterable[str], *, yes: bool) -> list[str]:
    """Guard against writing the keys of held locks.

    Return the keys of the free locks, which the caller may write only while they stay free.
    """
    from raftos.state.domains.kv import LOCKED

    if yes:
        return []
    locks = [key for key in keys if key.startswith(LOCKED)]
    held = [key for key in locks if client.kv.get(key, default=None) is not None]
    if held:
        problem = f"writing {held[0]!r} takes a lock whose holder may still be running"
        confirm_unusual(run, problem, "use `raftos lock acquire`", yes=False)
    return [key for key in locks if key not in held]
