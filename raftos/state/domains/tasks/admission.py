"""Checks new tasks against the limits of their owner's policies.

The scheduler enforces the limits on reserved resources. Only work that could never fit is rejected here.
"""

from __future__ import annotations

import sqlite3

from raftos.levels import QUEUE_COUNTS_SINCE
from raftos.state.command import Rejected
from raftos.state.domains.access import LIMITED_RESOURCES, Origin, principals
from raftos.state.domains.access.limits import Limit, limits_of
from raftos.state.domains.tasks.spec import (
    CORE,
    DEFAULT_PRIORITY,
    NUMBER_BITS,
    RUNNING,
    STOPPING,
    Spec,
    amount_of,
)

_QUEUED = "SELECT ifnull(sum(queued), 0) FROM task_queues WHERE principal = ?"
_UNFINISHED = """
SELECT ifnull(sum(open), 0) FROM submissions INDEXED BY submissions_unfinished
WHERE principal = ? AND principal > 0 AND ended_ms IS NULL
"""
_RUNNING = f"""
SELECT count(*) FROM tasks INDEXED BY tasks_running
    CROSS JOIN submissions ON submissions.id = tasks.id >> {NUMBER_BITS}
WHERE state IN ({RUNNING}, {STOPPING}) AND principal = ?
"""


class Admission:
    """The checks for one owner. Each returns a rejection that names the limit and its policy, or None."""

    def __init__(self, db: sqlite3.Connection, origin: Origin | None, level: int) -> None:
        self._db = db
        self._is_counted = level >= QUEUE_COUNTS_SINCE
        self._principal = origin.principal if origin else ""
        self._limits = limits_of(db, origin.principal, level) if origin else {}

    def capped(self, priority: int) -> int:
        """Return the priority, lowered to the owner's limit."""
        return min(priority, self._limits["priority"].amount) if "priority" in self._limits else priority

    def check_work(self, spec: Spec, priority: int = DEFAULT_PRIORITY, together: int = 1) -> Rejected | None:
        """Check `together` tasks that must run concurrently. The default priority is capped instead."""
        if priority != DEFAULT_PRIORITY and self.capped(priority) < priority:
            limit = self._limits["priority"]
            return self._reject(limit, f"priority {limit.amount}", f"{priority} was requested; lower it")
        needs = {"cpu": CORE, **spec.needs}
        for name in LIMITED_RESOURCES:
            if name in self._limits and (needed := needs.get(name, 0) * together) > self._limits[name].amount:
                limit = self._limits[name]
                subject = f"{together} tasks need" if together > 1 else "the task needs"
                problem = f"{subject} {amount_of(name, needed)}; request less"
                return self._reject(limit, amount_of(name, limit.amount), problem)
        return None

    def check_queue(self, count: int, *, is_later: bool = False) -> Rejected | None:
        """Check that `count` more tasks may wait: now, or once the queue is empty."""
        if not count or (limit := self._limits.get("queued")) is None:
            return None
        number = None if is_later else principals.number_of(self._db, self._principal)
        [(queued,)] = self._db.execute(_QUEUED if self._is_counted else _UNFINISHED, (number,))
        if queued + count > limit.amount and not self._is_counted:
            queued -= self._db.execute(_RUNNING, (number,)).fetchone()[0]
        if queued + count <= limit.amount:
            return None
        problem = f"this would make {queued + count}; submit fewer, or wait for some to start"
        return self._reject(limit, f"{limit.amount} queued tasks", problem)

    def check_session(self, duration_ms: int) -> Rejected | None:
        """Check a session's duration against the owner's limit."""
        if (limit := self._limits.get("session_ms")) is None or duration_ms <= limit.amount:
            return None
        problem = f"this one would last {duration_ms / 60_000:g}; request less time"
        return self._reject(limit, f"sessions of {limit.amount / 60_000:g} minutes", problem)

    def _reject(self, limit: Limit, amount: str, problem: str) -> Rejected:
        return Rejected(
            "limit_reached", f"the policy {limit.policy} limits {self._principal} to {amount}, and {problem}"
        )
