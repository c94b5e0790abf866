"""Plans the expiry and retention commands that are due.

Each domain finds what is due in its own tables (`Domain.due`). The commands are conditional on the values
that were read, so an outdated plan has no effect.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftos.control.view import View
from raftos.state.command import Command
from raftos.state.domains import etcd, kv
from raftos.state.domains.etcd.types import MAX_ENDING_PER_ROUND
from raftos.state.domains.kv.types import MAX_EXPIRING_PER_ROUND


def plan(view: View) -> list[Command]:
    return list(view.due)


def backlog(commands: Sequence[Command]) -> list[Command]:
    """Return the expiries of leases and keys if either fills a round, which means that more are due."""
    leases = [command for command in commands if isinstance(command, etcd.Expire)]
    keys = [command for command in commands if isinstance(command, kv.Expire)]
    key_count = sum(len(command.keys) for command in keys)
    is_full = len(leases) >= MAX_ENDING_PER_ROUND or key_count >= MAX_EXPIRING_PER_ROUND
    return [*leases, *keys] if is_full else []
