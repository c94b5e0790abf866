"""Logs each alarm when it begins and when it ends.

An alarm that this member can no longer observe is never logged as ended.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import structlog

from raftos.consensus.base import Role

if TYPE_CHECKING:
    from raftos.member.member import Member

_log = structlog.get_logger(__name__)


class AlarmLog:
    """Follows the alarms that a member knows of: the cluster's on the leader, and otherwise its own."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._active: dict[tuple[str, str | None], str] = {}
        """The messages, by alarm and node. A message can change while its alarm lasts."""
        self._had_cluster_view = False

    def update(self) -> None:
        """Log the changes since the last call."""
        member = self._member
        readings = member.monitor.lag_tracker.readings
        has_cluster_view = bool(readings) and member.consensus.status().role == Role.LEADER
        current = {(each.alarm, each.node): each.message for each in member.alarms()}
        for (alarm, node), message in current.items():
            if (alarm, node) not in self._active:
                _log.warning("alarm began", alarm=alarm, node=node, reason=message)
        unpolled_ids = set(member.monitor.member_ids()) - readings.keys() if has_cluster_view else set()
        unpolled = {member.roster.name_of(each) for each in unpolled_ids}
        for (alarm, node), message in self._active.items():
            if (alarm, node) in current:
                continue
            if self._had_cluster_view and not has_cluster_view:
                _log.info("alarm left to the next leader", alarm=alarm, node=node)
            elif node in unpolled:
                current[alarm, node] = message
            else:
                _log.warning("alarm ended", alarm=alarm, node=node)
        self._active = current
        self._had_cluster_view = has_cluster_view
