"""Counters, without a cluster. The fixture `feeder` checks the invariants after each test."""

from raftos.levels import COUNTERS_SINCE
from raftos.state.domains import members, quota
from raftos.state.domains.counters import COUNT, Add, Counter, Get


def enable(feeder, level=COUNTERS_SINCE):
    """The first member's registration enables its level, and runs the migrations."""
    feeder.ok(members.Register("id", "n1", "", "", "", level))


def test_counters_need_their_level(feeder):
    enable(feeder, COUNTERS_SINCE - 1)
    assert feeder.do(Add("visits"))[0].code == "not_enabled"


def test_negative_result_is_rejected(feeder):
    enable(feeder)
    feeder.ok(Add("visits", 2))
    assert feeder.do(Add("visits", -3))[0].code == "conflict"
    assert feeder.ask(Get("visits")) == Counter("visits", 2)


def test_quota_limits_the_counters_that_are_not_zero(feeder):
    enable(feeder)
    feeder.ok(quota.Set(COUNT, 1))
    feeder.ok(Add("visits"))
    assert feeder.do(Add("sales"))[0].code == "limit_reached"
    feeder.ok(Add("visits", -1))
    feeder.ok(Add("sales"))
