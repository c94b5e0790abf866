"""The age of a member's state while it lags behind the leader."""

from types import SimpleNamespace

from raftos.member.requests.freshness import Freshness


def test_lagging_member_is_as_fresh_as_the_last_commit_index_it_reached():
    freshness = Freshness(0)
    for now_s, has_quorum, applied, committed, fresh_s in [
        (1, False, 5, 5, 0),
        (2, True, 5, 100, 0),
        (3, True, 99, 110, 0),
        (4, True, 110, 120, 2),
        (5, True, 120, 130, 4),
        (6, True, 130, 130, 6),
        (7, False, 130, 130, 6),
    ]:
        status = SimpleNamespace(has_quorum=has_quorum, applied_index=applied, commit_index=committed)
        freshness.observe(status, now_s)
        assert freshness.fresh_s == fresh_s, now_s
