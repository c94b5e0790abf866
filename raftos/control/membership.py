"""Plans the deletion of the records of members that were removed from the Raft configuration.

Removing a member normally deletes its record too. But the member that does so may crash between the two
steps, or a registration in flight may commit afterwards, so the leader checks in every round.
"""

from __future__ import annotations

from raftos.control.view import View
from raftos.state.command import Command
from raftos.state.domains import members


def plan(view: View) -> list[Command]:
    return [members.Forget(member_id) for member_id in sorted(view.members) if member_id in view.removed]
