"""Plans the expiry and retention commands that are due.

What is due a domain reads from its own tables (`Domain.due`); it names what it saw there, so that a plan
made from a moment ago changes nothing that has changed since.

A lease of an etcd key is an exception: while nobody led its owner could not renew it. So it ends no earlier
than after the present leader has led for the lease's whole time, which the tables do not tell.
"""

from __future__ import annotations

from raftos.control.view import View
from raftos.state.command import Command
from raftos.state.domains import etcd


def plan(view: View) -> list[Command]:
    return [command for command in view.due if not _could_not_renew(command, view.leading_ms)]


def _could_not_renew(command: Command, leading_ms: int) -> bool:
    return isinstance(command, etcd.Expire) and any(lease.ttl_ms > leading_ms for lease in command.leases)
