"""When a checkpoint is due, as tables of cases."""

import pytest
from msgspec.structs import replace

from raftos.node.checkpoint_schedule import History, Observation, after_attempt, after_poll, decide, is_turn

HISTORY = History(polled_index=20, checkpointed_index=10, disk_reads=3, finished_s=100.0, rest_s=5.0)
BUSY = Observation(
    now_s=100.0,
    applied_index=30,
    saved_index=15,
    disk_reads=3,
    is_applying=False,
    has_waited_for_disk=False,
    is_wal_oversized=False,
    needs_space=False,
    wal_limit_bytes=512 << 20,
)
IDLE = replace(BUSY, applied_index=HISTORY.polled_index)
DUE = replace(BUSY, wal_used_bytes=96 << 20)
UNSAVED = replace(BUSY, saved_index=HISTORY.checkpointed_index)

# What each poll sees, and how many seconds after the last checkpoint the next is due.
WAITS = {
    "busy": (BUSY, 5),
    "idle": (IDLE, 2),
    "applying on a thread": (replace(IDLE, is_applying=True), 5),
    "waited for the disk": (replace(BUSY, has_waited_for_disk=True), 2),
    "read quickly from the disk": (replace(BUSY, disk_reads=4), 5),
    "oversized": (replace(BUSY, is_wal_oversized=True), 2),
    "needs space": (replace(BUSY, needs_space=True), 5),
    "oversized and needs space": (replace(BUSY, is_wal_oversized=True, needs_space=True), 0),
    "nothing saved": (UNSAVED, None),
    "nothing saved, oversized": (replace(UNSAVED, is_wal_oversized=True), None),
    "nothing saved, oversized, needs space": (replace(UNSAVED, is_wal_oversized=True, needs_space=True), 0),
    "large WAL": (replace(BUSY, wal_used_bytes=20 << 20), None),
    "large WAL, idle": (replace(IDLE, wal_used_bytes=20 << 20), 2),
    "large WAL, needs space": (replace(BUSY, wal_used_bytes=20 << 20, needs_space=True), 5),
    "due WAL": (DUE, 2),
    "due WAL, another's turn": (replace(DUE, is_own_turn=False), None),
    "due WAL, snapshot": (replace(DUE, is_snapshotting=True), None),
    "WAL at its limit": (replace(DUE, wal_limit_bytes=96 << 20, is_own_turn=False, is_snapshotting=True), 2),
    "WAL at its limit, long read": (replace(DUE, wal_limit_bytes=96 << 20, has_long_reads=True), None),
}


def seconds_until_due(history, seen):
    for waited_s in range(60):
        if decide(history, replace(seen, now_s=history.finished_s + waited_s)).is_due:
            return waited_s
    return None


@pytest.mark.parametrize(("seen", "wait_s"), WAITS.values(), ids=WAITS)
def test_wait_for_the_next_checkpoint(seen, wait_s):
    assert seconds_until_due(HISTORY, seen) == wait_s


@pytest.mark.parametrize(
    ("seen", "expected"),
    [
        (BUSY, False),
        (IDLE, True),
        (replace(IDLE, is_applying=True), False),
        (replace(BUSY, disk_reads=4), True),
    ],
)
def test_frames_may_be_evicted_when_idle_or_after_a_disk_read(seen, expected):
    assert decide(HISTORY, seen).may_be_evicted == expected


def test_member_is_idle_once_two_polls_see_the_same_index():
    assert seconds_until_due(after_poll(HISTORY, BUSY), BUSY) == 2


@pytest.mark.parametrize("succeeded", [False, True])
@pytest.mark.parametrize(
    ("took_s", "needs_space", "wait_s"),
    [(0.001, False, 2), (0.065, False, 7), (30, False, 10), (30, True, 2)],
)
def test_slow_attempt_is_followed_by_a_longer_wait(took_s, needs_space, wait_s, succeeded):
    end = replace(BUSY, now_s=BUSY.now_s + took_s, saved_index=25, needs_space=needs_space)
    history = after_attempt(HISTORY, BUSY, end, succeeded=succeeded)
    assert history.finished_s == end.now_s
    assert seconds_until_due(history, end) == wait_s


@pytest.mark.parametrize(("succeeded", "wait_s", "may_be_evicted"), [(True, None, False), (False, 2, True)])
def test_only_a_failed_attempt_is_repeated(succeeded, wait_s, may_be_evicted):
    end = replace(BUSY, disk_reads=4)
    history = after_attempt(HISTORY, BUSY, end, succeeded=succeeded)
    assert seconds_until_due(history, end) == wait_s
    assert decide(history, end).may_be_evicted == may_be_evicted


def test_failed_checkpoint_is_retried_without_steps():
    assert decide(HISTORY, DUE).in_steps
    assert not decide(after_attempt(HISTORY, DUE, DUE, succeeded=False), DUE).in_steps


@pytest.mark.parametrize("members", [1, 3, 5])
def test_each_member_has_a_turn_and_shares_it_with_none(members):
    turns = [[rank for rank in range(members) if is_turn(ms, rank, members)] for ms in range(0, 13_000, 250)]
    assert max(map(len, turns)) == 1
    assert {rank for ranks in turns for rank in ranks} == set(range(members))
