"""Decrypts the secrets of tasks, and keeps tasks queued while theirs are unavailable."""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from functools import partial
from itertools import islice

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

MAX_CHECKED = 100
"""How many new submissions, and how many outdated results, one round checks."""


def read_secrets(member: Member, spec: Spec, origin: Origin | None, db: sqlite3.Connection) -> TaskSecrets:
    """Decrypt a task's secrets, under the current grants of its owner. Raises RaftosError."""
    role = origin and principals.role_of(db, origin)
    grants = grants_of(db, origin.principal) if origin and role else NO_GRANTS
    if grants is ADMIN_GRANTS and role != "admin":
        grants = NO_GRANTS
    return member.secret_cipher.for_task(db, spec, grants)


class SecretGate:
    """Checks each submission when it is queued, and again after a change to secrets or access.

    Submissions with the same owner and secrets share a result, so one of them is checked again for all.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self._changes = (-1, -1)
        self._alike: defaultdict[object, set[int]] = defaultdict(set)
        """The submissions that share a result, by a key made of their owner and their secrets."""
        self._reasons: dict[object, str] = {}
        """Why the secrets of each key are unavailable; empty if they are available."""
        self._outdated: list[object] = []
        self._until_cleanup = 0
        """How many more submissions are checked before those that have ended are dropped."""

    def update(self, cache: SchedulerCache) -> bool:
        """Do some of the checks; return whether all are done, so that tasks may be placed."""
        tallies = self._member.machine.tallies
        changes = tallies[secrets.CHANGES], tallies[access.CHANGES]
        if (changes != self._changes or self._until_cleanup < 0) and not self._outdated:
            self._changes = changes
            self._until_cleanup = len(cache.queues) + MAX_CHECKED
            self._outdated = list(self._alike)
        if self._outdated or cache.unchecked:
            self._member.read_now(partial(self._check, cache))
        return not (self._outdated or cache.unchecked)

    def _check(self, cache: SchedulerCache, db: sqlite3.Connection) -> None:
        for _ in range(min(MAX_CHECKED, len(self._outdated))):
            self._check_again(cache, db, self._outdated[-1])
            self._outdated.pop()
        for number in list(islice(cache.unchecked, MAX_CHECKED)):
            submission = submission_of(db, str(number))
            key = (
                submission.origin,
                *submission.spec.secrets.values(),
                None,
                *submission.spec.secret_files.values(),
            )
            if key not in self._reasons:
                self._reasons[key] = self._reason(db, submission.spec, submission.origin)
            self._alike[key].add(number)
            self._until_cleanup -= 1
            cache.block(number, self._reasons[key])
            cache.mark_checked(number)

    def _check_again(self, cache: SchedulerCache, db: sqlite3.Connection, key: object) -> None:
        """Check one submission for all with this key, and queue them for an update if the result changed."""
        numbers = cache.queues.keys() & self._alike[key]
        self._alike[key] = numbers
        if not numbers:
            del self._alike[key], self._reasons[key]
            return
        submission = submission_of(db, str(min(numbers)))
        reason = self._reason(db, submission.spec, submission.origin)
        if reason != self._reasons[key]:
            self._reasons[key] = reason
            cache.mark_unchecked(numbers)

    def _reason(self, db: sqlite3.Connection, spec: Spec, origin: Origin | None) -> str:
        """Return why a submission's secrets cannot be delivered, or an empty string."""
        if origin and principals.role_rejection(db, origin):
            return ""  # Assigning it cancels it.
        try:
            read_secrets(self._member, spec, origin, db)
        except RaftosError as error:
            return f"its secrets: {error.message}"
        return ""
