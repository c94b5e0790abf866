"""Plans the commands that mark members alive or down.

| recorded state | responded within `down_after_ms` | silent for longer, or never responded to this leader |
|----------------|----------------------------------|------------------------------------------------------|
| alive          | -                                | mark down                                            |
| down           | mark alive                       | -                                                    |
| joining        | -                                | -                                                    |

No member is marked down until the leader has led for `down_after_ms`, since it did not poll members before
its election. A recovery is recorded immediately. A joining member registers itself when it starts.
A restarted member does so too, possibly before the leader has polled it, so that also counts as a response.
"""

from __future__ import annotations

from raftos.control.view import Liveness, View
from raftos.state.command import Command
from raftos.state.domains import members


def plan(view: View) -> list[Command]:
    plans = (_plan_one(view, member_id, member) for member_id, member in sorted(view.members.items()))
    return [command for command in plans if command is not None]


def _plan_one(view: View, member_id: str, member: Liveness) -> Command | None:
    if member.state == "joining":
        return None
    is_responsive = member.responded_ms_ago is not None and member.responded_ms_ago < view.down_after_ms
    if member.state == "down":
        return members.Mark(member_id, state="alive", expect_state="down") if is_responsive else None
    has_just_returned = member.changed_ms_ago is not None and 0 <= member.changed_ms_ago < view.down_after_ms
    if is_responsive or has_just_returned or view.leading_ms < view.down_after_ms:
        return None
    return members.Mark(member_id, state="down", expect_state="alive")
