"""Flow control for a follower: one probe in flight, then a window of appends."""

from __future__ import annotations

from collections.abc import Callable

from raftos.consensus.raft.messages import Acknowledged, Append
from raftos.consensus.raft.progress import FollowerProgress, ProgressTracker

APPEND_BYTES = 1_000
WINDOW_BYTES = 2 * APPEND_BYTES


def append(after: int, *sizes: int, commit_index: int = 90) -> Append:
    entries = [(bytes(size), after + number, 1) for number, size in enumerate(sizes, 1)]
    return Append(1, commit_index, after, 1, entries)


def send(follower: FollowerProgress, after: int, *sizes: int) -> None:
    follower.sent(0.0, append(after, *sizes), sum(sizes))


def success(index: int) -> Acknowledged:
    return Acknowledged(1, index + 1, success=True, reset=False)


def rejection(next_index: int) -> Acknowledged:
    return Acknowledged(1, next_index, success=False, reset=True)


def replicating() -> FollowerProgress:
    """Return the progress of a follower that has acknowledged a probe at index 10."""
    follower = FollowerProgress(WINDOW_BYTES)
    send(follower, 10)
    follower.acknowledged(success(10))
    return follower


def test_only_one_probe_is_in_flight() -> None:
    follower = FollowerProgress(WINDOW_BYTES)
    full = [follower.full]
    send(follower, 10, 5)
    full.append(follower.full)
    follower.acknowledged(success(11))
    send(follower, 11, 5)
    send(follower, 12, 5)
    assert [*full, follower.full] == [False, True, False]


def test_each_rejection_allows_one_new_probe() -> None:
    follower = FollowerProgress(WINDOW_BYTES)
    send(follower, 50, 5)
    for after in (40, 30, 20):
        follower.acknowledged(rejection(after + 1))
        full = [follower.full]
        send(follower, after, 5)
        assert [*full, follower.full] == [False, True]


def test_window_holds_two_appends_and_acknowledgements_free_it() -> None:
    follower = replicating()
    send(follower, 10, APPEND_BYTES)
    full = [follower.full]
    send(follower, 11, APPEND_BYTES)
    full.append(follower.full)
    follower.acknowledged(success(11))
    assert [*full, follower.full] == [False, True, False]


def test_new_link_resets_the_window() -> None:
    flow = ProgressTracker(APPEND_BYTES)
    send(flow.follower(1, "b"), 10, WINDOW_BYTES)
    flow.linked("b")
    assert not flow.follower(1, "b").full


def test_new_term_restarts_probing_and_resets_the_match_index() -> None:
    flow = ProgressTracker(APPEND_BYTES)
    send(flow.follower(1, "b"), 10)
    flow.follower(1, "b").acknowledged(success(10))
    assert flow.follower(1, "b").matched == 10
    anew = flow.follower(2, "b")
    send(anew, 10, 5)
    assert anew.matched == 1
    assert anew.full is True


def test_followers_do_not_share_a_window() -> None:
    flow = ProgressTracker(APPEND_BYTES)
    send(flow.follower(1, "b"), 10, WINDOW_BYTES)
    assert not flow.follower(1, "c").full


def test_late_and_repeated_acknowledgements_do_not_lower_the_match() -> None:
    follower = replicating()
    send(follower, 10, 5)
    follower.acknowledged(success(11))
    follower.acknowledged(success(10))
    assert follower.matched == 11


def test_sent_commit_index_is_reset_when_it_may_be_lost() -> None:
    """The follower rejected an append, or its link was replaced."""
    ends: list[Callable[[FollowerProgress], None]] = [
        lambda follower: follower.acknowledged(rejection(5)),
        lambda follower: follower.probe(),
    ]
    for end in ends:
        follower = replicating()
        assert follower.sent_commit == 90
        end(follower)
        assert follower.sent_commit == 0
