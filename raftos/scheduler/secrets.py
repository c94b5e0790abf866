"""Decrypts the secrets of tasks, and keeps tasks queued while theirs are unavailable."""

from __future__ import annotations

import sqlite3
from functools import partial

from raftos.errors import RaftosError
from raftos.member.handlers.secret_cipher import TaskSecrets
from raftos.member.member import Member
from raftos.scheduler.cache import SchedulerCache
from raftos.state.domains import access, secrets
from raftos.state.domains.access import Origin, principals
from raftos.state.domains.access.grants import ADMIN_GRANTS, NO_GRANTS
from raftos.state.domains.access.policies import grants_of
from raftos.state.domains.tasks import Spec
from raftos.state.domains.tasks.queries import submission_of


def read_secrets(member: Member, spec: Spec, origin: Origin | None, db: sqlite3.Connection) -> TaskSecrets:
    """A task's secrets, under the current grants of its owner. Raises RaftosError."""
    role = origin and principals.role_of(db, origin)
    grants = grants_of(db, origin.principal) if origin and role else NO_GRANTS
    if grants is ADMIN_GRANTS and role != "admin":
        grants = NO_GRANTS
    return member.secret_cipher.for_task(db, spec, grants)


class SecretGate:
    """Checks each submission when it is queued, and again after a change to secrets or access."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._changes = (-1, -1)

    def update(self, cache: SchedulerCache) -> None:
        tallies = self._member.machine.tallies
        if (changes := (tallies[secrets.CHANGES], tallies[access.CHANGES])) != self._changes:
            self._changes = changes
            cache.unchecked.update(number for number, queue in cache.queues.items() if queue.demand.secrets)
        if cache.unchecked:
            self._member.read_now(partial(self._check, cache))

    def _check(self, cache: SchedulerCache, db: sqlite3.Connection) -> None:
        reasons: dict[object, str] = {}
        for number in cache.unchecked:
            kept = submission_of(db, str(number))
            if (
                key := (kept.origin, *kept.spec.secrets.values(), None, *kept.spec.secret_files.values())
            ) not in reasons:
                reasons[key] = self._reason(db, kept.spec, kept.origin)
            cache.block(number, reasons[key])
        cache.unchecked.clear()

    def _reason(self, db: sqlite3.Connection, spec: Spec, origin: Origin | None) -> str:
        if origin and principals.role_refusal(db, origin):
            return ""  # Assigning it cancels it.
        try:
            read_secrets(self._member, spec, origin, db)
        except RaftosError as error:
            return f"its secrets: {error.message}"
        return ""
