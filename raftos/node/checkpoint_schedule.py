"""Decides when a member checkpoints the state's write-ahead log (WAL).

Nothing here does I/O or reads a clock: `checkpoints.py` observes the state and carries out the decisions.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

MIN_INTERVAL_S = 2.0
"""The least time between two checkpoints, each of which syncs the disk, unless space is running out."""
REST_FACTOR = 100
"""The next checkpoint waits this multiple of the last one's duration: 5 s after one of 50 ms.

Checkpoints that take long rewrite the same pages again and again, so they wait for a longer WAL.
"""
MAX_REST_S = 10.0
"""The limit of that wait, so that one very slow checkpoint does not suspend them for minutes."""
BUSY_WAL_BYTES = 16 << 20
"""While writes go on, a WAL with more frames is only moved in steps, because one sync would pause them."""
DUE_WAL_BYTES = 96 << 20
"""From this size, it is moved in the member's turn. Far below its limit, so that it is not truncated."""
TURN_S = 2.5
"""About as long as such a checkpoint takes, so that a majority never checkpoints at once."""


class History(msgspec.Struct, frozen=True, kw_only=True):
    """What the earlier polls and checkpoints have left. Times are monotonic seconds."""

    polled_index: int
    """The applied index at the previous poll."""
    checkpointed_index: int
    """The saved index at the start of the last successful checkpoint."""
    disk_reads: int = 0
    """The writer's count of reads from the disk, at the end of that checkpoint."""
    finished_s: float
    """When the last attempt ended, even if it failed."""
    rest_s: float = 0.0
    """How long a busy member waits after that attempt."""
    has_failed: bool = False


class Observation(msgspec.Struct, frozen=True, kw_only=True):
    """The state machine at one poll."""

    now_s: float
    applied_index: int
    saved_index: int
    disk_reads: int
    is_applying: bool
    has_waited_for_disk: bool
    is_wal_oversized: bool
    needs_space: bool
    wal_used_bytes: int = 0
    wal_limit_bytes: int
    has_long_reads: bool = False
    is_snapshotting: bool = False
    is_own_turn: bool = True


class Decision(msgspec.Struct, frozen=True, kw_only=True):
    is_due: bool
    may_be_evicted: bool
    """Whether old frames of the WAL may have left the kernel's cache."""
    in_steps: bool = False


def is_turn(time_ms: int, rank: int, members: int) -> bool:
    """Whether a member may start a checkpoint in steps, which it does only in the first half of its turn.

    Turns follow from cluster time alone, so a dead or slow member wastes only its own.
    """
    return (time_ms / 1000 / TURN_S - rank) % members < 0.5


def decide(history: History, seen: Observation) -> Decision:
    """Decide at one poll whether a checkpoint is due."""
    is_idle = seen.applied_index == history.polled_index and not seen.is_applying
    is_plain = is_idle or seen.is_applying or seen.has_waited_for_disk or seen.needs_space
    if seen.wal_used_bytes >= min(BUSY_WAL_BYTES, seen.wal_limit_bytes) and not (
        is_plain or history.has_failed
    ):
        return Decision(is_due=_is_due_in_steps(history, seen), may_be_evicted=False, in_steps=True)
    has_missed_pages = seen.disk_reads != history.disk_reads
    return Decision(
        is_due=_is_due(history, seen, is_idle=is_idle), may_be_evicted=is_idle or has_missed_pages
    )


def _is_due_in_steps(history: History, seen: Observation) -> bool:
    """Return whether the WAL is full, or large in this member's turn. Long reads prevent its restart."""
    if seen.has_long_reads or seen.now_s < history.finished_s + MIN_INTERVAL_S:
        return False
    if seen.wal_used_bytes >= seen.wal_limit_bytes:
        return True
    due_bytes = min(DUE_WAL_BYTES, seen.wal_limit_bytes // 2)
    return seen.wal_used_bytes >= due_bytes and seen.is_own_turn and not seen.is_snapshotting


def _is_due(history: History, seen: Observation, *, is_idle: bool) -> bool:
    """Return whether space is short, or new entries are saved and the pause since the last try is over."""
    if seen.needs_space and seen.is_wal_oversized:
        return True
    if seen.saved_index == history.checkpointed_index:
        return False
    skips_rest = is_idle or seen.has_waited_for_disk or seen.is_wal_oversized
    interval_s = MIN_INTERVAL_S if skips_rest else max(MIN_INTERVAL_S, history.rest_s)
    return seen.now_s >= history.finished_s + interval_s


def after_poll(history: History, seen: Observation) -> History:
    """Return the history with this poll's applied index."""
    return replace(history, polled_index=seen.applied_index)


def after_attempt(history: History, start: Observation, end: Observation, *, succeeded: bool) -> History:
    """Return the history after a checkpoint attempt, with the pause before the next.

    Entries that were saved during a checkpoint may not be in it, so they need the next one.
    """
    if succeeded:
        history = replace(history, checkpointed_index=start.saved_index, disk_reads=end.disk_reads)
    took_s = end.now_s - start.now_s
    rest_s = 0.0 if end.needs_space else min(REST_FACTOR * took_s, MAX_REST_S)
    return replace(history, finished_s=end.now_s, rest_s=rest_s, has_failed=not succeeded)
