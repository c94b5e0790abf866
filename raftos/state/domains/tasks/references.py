"""Checks the rooms and nodes that work names."""

from __future__ import annotations

import sqlite3

from raftos.errors import BY_CODE
from raftos.state.command import Rejected
from raftos.state.domains.access import Origin, memberships, team_work
from raftos.state.domains.agents.former_names import exclusion_rejection
from raftos.state.domains.tasks.notices import room_rejection
from raftos.state.domains.tasks.spec import Spec
from raftos.state.domains.tasks.types import CheckReferences, ReferencesChecked
from raftos.state.tally import enabled_level


def reference_rejection(
    db: sqlite3.Connection, origin: Origin | None, work: Spec | CheckReferences, level: int
) -> Rejected | None:
    """Reject a room that the principal cannot notify, and an excluded node that is unknown."""
    return room_rejection(db, origin, work.notify) or exclusion_rejection(db, work.exclude_nodes, level)


def _team_rejection(db: sqlite3.Connection, query: CheckReferences) -> Rejected | None:
    """Reject an unknown team, and a name for which the team has no grant."""
    if not (use := query.use):
        return None
    if not memberships.exists(db, use.team):
        return memberships.missing(use.team)
    needs: list[team_work.Need] = [("read", "files", path) for path in use.inputs]
    needs += [("read", "secret", name) for name in use.secrets]
    if use.output_to:
        needs.append(("write", "files", use.output_to))
    if query.notify:
        needs.append(("write", "chat", query.notify))
    return team_work.reject_foreign(db, Origin(f"team:{use.team}"), needs)


def check_references(db: sqlite3.Connection, query: CheckReferences) -> ReferencesChecked:
    """Raise a submission's rejection. The member has checked the caller's team, and grant for the room."""
    if rejected := _team_rejection(db, query) or reference_rejection(db, None, query, enabled_level(db)):
        raise BY_CODE[rejected.code](rejected.message)
    return ReferencesChecked()
