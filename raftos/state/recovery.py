"""Continues a state that went back in time, after a restore or a recovery from quorum loss.

The lost history has issued revisions, and with them fencing tokens and the ids of tasks and contents. Nothing
records how many, and one backup may be restored twice, so the new revision comes from the wall clock: no
cluster gets ahead of that number while it averages fewer than `REVISIONS_PER_MS`. At 00:00:01 on the first
day of 2025 it is 5,000.

The clock is read from a log entry, so all members agree on it. After a restore this is the first entry of
the new cluster. A recovery appends an entry without a cluster time, which no leader proposes.
"""

from __future__ import annotations

import sqlite3

from raftos.levels import RECOVERY_SINCE, RESTORED_EVENTS_SINCE
from raftos.state.command import encode_entry
from raftos.state.domain import Context
from raftos.state.domains import access, cluster
from raftos.state.domains.access import principals
from raftos.state.domains.table import DOMAINS
from raftos.state.tally import (
    CLOCK_AHEAD,
    EPOCH_MS,
    EVENTS_DROPPED,
    EVENTS_RESUMED,
    REVISIONS_PER_MS,
    SKIPPED,
)

RESTORED = "cluster.restored"
"""A tally that is 1 from a restore until the new cluster's first entry."""

MAX_FLOOR = 2**43 - 2**39
"""A task's key is `revision << 20`, in 63 bits. The clock reaches this in 2077."""
SKIPPED_PRINCIPALS = 10_000
"""A principal's number selects a uid, and that range is too small to follow the clock."""


def recovery_entry(wall_ms: int) -> bytes:
    """Return the log entry that `recover` appends."""
    return encode_entry(0, [], wall_ms)


def raised(revision: int, wall_ms: int) -> int:
    """Return a revision above all that the lost history can have reached from `revision`."""
    floor = (wall_ms - EPOCH_MS) * REVISIONS_PER_MS
    return floor if revision < floor <= MAX_FLOOR else revision + SKIPPED


def apply_recovery(db: sqlite3.Connection, context: Context, time_ms: int, wall_ms: int) -> None:
    """Raise the revisions above the lost history and, after a restore, run each domain's `on_restore`.

    Call it before the requests of an entry that has no cluster time, or while `RESTORED` is set.
    """
    is_restore = bool(context.counts.get(RESTORED))
    if not is_restore and not wall_ms:
        return
    if context.level < RECOVERY_SINCE:  # The only voter runs this version; older ones must not follow it.
        context.enable(RECOVERY_SINCE)
    _raise_revisions(db, context, wall_ms)
    context.counts[principals.ISSUED] += SKIPPED_PRINCIPALS
    if is_restore:
        context.counts[RESTORED] = 0
        _age_tokens(db, context, wall_ms - max(time_ms, context.time_ms) - context.counts[CLOCK_AHEAD])
        for domain in DOMAINS:
            if domain.on_restore:
                domain.on_restore(db, context, wall_ms)


def _raise_revisions(db: sqlite3.Connection, context: Context, wall_ms: int) -> None:
    """Raise the revisions and mark skipped ones compacted, so watchers of the lost history must reload."""
    counts = context.counts
    last = context.revision - 1
    context.revision = raised(last, wall_ms)
    if context.level >= RESTORED_EVENTS_SINCE:
        counts[EVENTS_RESUMED] = context.revision
        context.emit(cluster.HistoryResumed("restore" if counts.get(RESTORED) else "recovery", last))
    else:
        counts[EVENTS_DROPPED] = context.revision
        db.execute("DELETE FROM events")
    context.revision += 1
    for revision, compacted in filter(None, (domain.revision_tallies for domain in DOMAINS)):
        counts[revision] = raised(counts[revision], wall_ms)
        counts[compacted] = counts[revision] + 1


def _age_tokens(db: sqlite3.Connection, context: Context, elapsed_ms: int) -> None:
    """Bring the expiry of all tokens forward by the time that has passed since the backup.

    Tokens expire by cluster time, which stood still inside the backup.
    """
    if elapsed_ms > 0:
        db.execute(
            "UPDATE tokens SET expires_ms = expires_ms - ? WHERE expires_ms IS NOT NULL", (elapsed_ms,)
        )
        context.counts[access.CHANGES] += 1
