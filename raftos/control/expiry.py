"""Plans the expiry and retention commands that are due.

Each domain finds what is due in its own tables (`Domain.due`). The commands are conditional on the values
that were read, so an outdated plan has no effect.

etcd leases are special: their owners cannot renew them while there is no leader. So one expires only after
the current leader has led for its whole TTL, which the tables do not record.
"""

from __future__ import annotations

from raftos.control.view import View
from raftos.state.command import Command
from raftos.state.domains import etcd


def plan(view: View) -> list[Command]:
    return [command for command in view.due if not _could_not_renew(command, view.leading_ms)]


def _could_not_renew(command: Command, leading_ms: int) -> bool:
    return isinstance(command, etcd.Expire) and any(lease.ttl_ms > leading_ms for lease in command.leases)
