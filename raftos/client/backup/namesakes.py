"""Finds the folders that have passed to another user or team of the same name since a backup.

Grants follow names, so a restore into such a folder would give its new owner the former one's files. The
evidence is the audit log: a removal that the cluster has recorded, and the backup has not.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Container

from raftos.client.core import Core
from raftos.errors import Denied
from raftos.launcher.layout import JOBS_FOLDER
from raftos.state.command import MAX_ROWS
from raftos.state.domains import access, audit

REMOVE_USER = "access.remove_user"
REMOVE_TEAM = "access.remove_team"
REMOVALS = (REMOVE_USER, REMOVE_TEAM)
CLOCK_SKEW_MS = 24 * 3600 * 1000
"""A backup's time is from the clock of its client."""


async def reassigned_folders(core: Core, backup_ms: int, known: Container[tuple[int, str, str]]) -> set[str]:
    """Return the folders of the users and teams that were removed since a backup, and created again.

    `known` has the number, action and subject of each removal in the backup's own audit log.
    """
    try:
        removals = [
            entry
            async for entry in _removals(core, max(0, backup_ms - CLOCK_SKEW_MS))
            if (entry.number, entry.action, entry.subject) not in known
        ]
        folders = set()
        for entry in removals:
            name = entry.subject
            if await _exists(core, name, is_team=entry.action == REMOVE_TEAM):
                folders.add(f"/{name}" if entry.action == REMOVE_TEAM else f"/home/{name}")
                folders.add(f"{JOBS_FOLDER}/{name}")
    except Denied:  # The caller's role shows neither the audit log nor the users.
        return set()
    return folders


async def _removals(core: Core, since_ms: int) -> AsyncIterator[audit.Entry]:
    after = 0
    while entries := (await core.query(audit.List(after, since_ms, MAX_ROWS), audit.Entries)).items:
        for entry in entries:
            if entry.action in REMOVALS and entry.result == "ok":
                yield entry
        after = entries[-1].number


async def _exists(core: Core, name: str, *, is_team: bool) -> bool:
    if is_team:
        return any(team.name == name for team in (await core.query(access.ListTeams(), access.Teams)).items)
    return any(user.name == name for user in (await core.query(access.ListUsers(), access.Users)).items)
