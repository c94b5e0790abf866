"""A table of alarm inputs, and the alarms that they raise."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from raftos.member.health import alarms
from raftos.member.health.alarms import NAMES, RULES, LagTracker, raised
from raftos.member.health.elections import ElectionCounter
from raftos.member.health.reports import Machines, Reading, StateComparison, Verdict
from raftos.rpc.chunks import StoreReport
from raftos.rpc.cluster import Alarm, Tiers
from raftos.state.domains.files import CHUNK_BYTES
from raftos.state.space import DiskSpace
from raftos.state.tally import STATE_BYTES
from tests.unit.health_reports import CONFIG, READINGS, VOTERS, A, alarm_inputs, report

GIB = 2**30


def m3_reports(**fields: Any) -> dict[str, Reading]:
    """Return readings in which m3's report has these fields, and the other members are healthy."""
    return {**READINGS, "m3": Reading(report({9: A}, **fields))}


def clock_readings(ahead_ms: int, doubt_ms: int = 10, leader_ms: int = 0) -> dict[str, Reading]:
    """Return readings in which m3's clock is `ahead_ms` ahead of the clock of the leader, m1."""
    usual = report({9: A})
    return {
        **READINGS,
        "m1": Reading(usual, leader_ms, doubt_ms),
        "m3": Reading(usual, ahead_ms + leader_ms, doubt_ms),
    }


def without(*silent: str) -> dict[str, Reading]:
    return {voter: reading for voter, reading in READINGS.items() if voter not in silent}


TABLE: list[tuple[dict[str, Any], list[tuple[str, str | None]]]] = [
    ({}, []),
    ({"tallies": {STATE_BYTES: 0, "backup.completed_ms": 5}, "wall_ms": 99}, []),
    ({"tallies": {STATE_BYTES: 0, "backup.max_age_ms": 9}, "backup_ms": 90, "wall_ms": 99}, []),
    ({"tallies": {STATE_BYTES: 0, "backup.max_age_ms": 9}, "wall_ms": 99}, [("BACKUP_OVERDUE", None)]),
    ({"tallies": {STATE_BYTES: 899}}, []),
    ({"tallies": {STATE_BYTES: 900}}, [("SPACE_LOW", None)]),
    ({"tallies": {STATE_BYTES: 999}}, [("SPACE_LOW", None)]),
    ({"tallies": {STATE_BYTES: 1000}}, [("NOSPACE", None)]),
    ({"readings": m3_reports(lost="it differs")}, [("CORRUPT", "n3")]),
    ({"readings": m3_reports(lost="it differs", trouble="it differs")}, [("CORRUPT", "n3")]),
    ({"comparison": StateComparison({"m2": Verdict(64, A)}, {})}, [("CORRUPT", "n2")]),
    ({"comparison": StateComparison({}, {"m2": 64, "m1": 64})}, [("CORRUPT", None)]),
    ({"readings": m3_reports(trouble="journal: No space left on device")}, [("DISK_FULL", "n3")]),
    ({"readings": m3_reports(trouble="cannot apply: database or disk is full")}, [("DISK_FULL", "n3")]),
    ({"readings": m3_reports(trouble="cannot apply: disk I/O error")}, [("TROUBLE", "n3")]),
    ({"lagging": {"m3": 101}}, [("LAGGING", "n3")]),
    ({"readings": m3_reports(slow_sync_ms=700)}, [("SLOW_DISK", "n3")]),
    ({"readings": clock_readings(1_020)}, []),
    ({"readings": clock_readings(1_021)}, [("CLOCK_SKEW", "n3")]),
    ({"readings": clock_readings(-1_021)}, [("CLOCK_SKEW", "n3")]),
    ({"readings": clock_readings(1_500, doubt_ms=260)}, []),
    ({"readings": clock_readings(0, leader_ms=9_000)}, [("CLOCK_SKEW", "n2")]),
    ({"readings": clock_readings(9_000), "clock": "m3"}, [("CLOCK_SKEW", "n3")]),
    ({"readings": clock_readings(-9_000), "clock": "m3"}, [("CLOCK_SKEW", "n3")]),
    ({"readings": clock_readings(9_000), "clock": "gone"}, []),
    ({"readings": without("m3")}, [("NO_SPARE", None)]),
    ({"readings": without("m3"), "down": ["m3"]}, [("NO_SPARE", None), ("DOWN", "n3")]),
    ({"down": ["m3"]}, []),
    ({"readings": without("m2", "m3")}, [("NO_QUORUM", None)]),
    ({"voters": ("m1", "m2")}, []),
    ({"voters": ("m1",), "readings": without("m2", "m3")}, []),
    ({"voters": ("m1", "m2"), "readings": without("m2", "m3")}, [("NO_QUORUM", None)]),
    ({"voters": (*VOTERS, "m4", "m5")}, [("NO_SPARE", None)]),
    ({"voters": (*VOTERS, "m4"), "readings": READINGS}, [("NO_SPARE", None)]),
    ({"readings": m3_reports(store=StoreReport(capacity_bytes=GIB, free_bytes=CHUNK_BYTES))}, []),
    (
        {"readings": m3_reports(store=StoreReport(capacity_bytes=GIB, free_bytes=CHUNK_BYTES - 1))},
        [("STORE_FULL", "n3")],
    ),
    ({"readings": m3_reports(disk=DiskSpace(10 * GIB, 3 * GIB, GIB, 0, 0))}, []),
    ({"readings": m3_reports(disk=DiskSpace(10 * GIB, 2 * GIB, GIB, 0, 0))}, [("DISK_LOW", "n3")]),
    ({"readings": m3_reports(disk=DiskSpace(10 * GIB, GIB - 1, GIB, 0, 0))}, [("DISK_FULL", "n3")]),
    (
        {
            "readings": m3_reports(
                disk=DiskSpace(10 * GIB, 3 * GIB, GIB, 0, 0),
                store=StoreReport(capacity_bytes=10 * GIB, free_bytes=GIB),
            )
        },
        [("DISK_LOW", "n3")],
    ),
    ({"readings": m3_reports(scan_problem="cannot replay its journal; check the disk")}, [("TROUBLE", "n3")]),
    ({"readings": m3_reports(store=StoreReport(capacity_bytes=9))}, [("STORE_FULL", "n3")]),
    ({"readings": m3_reports(store=StoreReport(tiers=Tiers(1, 2, 3)))}, []),
    (
        {
            "readings": m3_reports(
                store=StoreReport(tiers=Tiers(1, 2, 0, "the cold disk is full; enlarge it"))
            )
        },
        [("COLD_TIER", "n3")],
    ),
    ({"readings": m3_reports(is_overloaded=True)}, [("OVERLOADED", "n3")]),
    ({"readings": m3_reports(secret_key="the secrets are locked; unlock them")}, [("SECRET_KEY", "n3")]),
    (
        {"readings": m3_reports(machines=Machines(alarms=(Alarm("SUSPENDED", "its owner was removed"),)))},
        [("SUSPENDED", None)],
    ),
    (
        {
            "readings": m3_reports(
                machines=Machines(alarms=(Alarm("SERVICE_DOWN", "a service has no healthy instance"),))
            )
        },
        [("SERVICE_DOWN", None)],
    ),
    (
        {
            "readings": m3_reports(
                machines=Machines(alarms=(Alarm("TRIGGER_FAILED", "a run of a trigger has failed"),))
            )
        },
        [("TRIGGER_FAILED", None)],
    ),
    (
        {
            "readings": m3_reports(
                machines=Machines(alarms=(Alarm("SHARED_UID", "all tasks run under one uid", "n3"),))
            )
        },
        [("SHARED_UID", "n3")],
    ),
    ({"limits": {STATE_BYTES: 2**40, "tasks.scheduling": 0}}, [("SUSPENDED", None)]),
    ({"failing": {"n3": "no such folder"}}, [("NO_STARTS", "n3")]),
    ({"readings": m3_reports(store=StoreReport(damaged=1))}, [("DAMAGED", "n3")]),
    ({"readings": m3_reports(store=StoreReport(lacking={2: 5}, lacking_ms=9_999))}, []),
    ({"readings": m3_reports(store=StoreReport(lacking={2: 5}, lacking_ms=10_000))}, [("FEW_COPIES", "n3")]),
]


@pytest.mark.parametrize(("seen", "expected"), TABLE)
def test_inputs_raise_the_expected_alarms(
    seen: dict[str, Any], expected: list[tuple[str, str | None]]
) -> None:
    found = raised(alarm_inputs(**seen))
    assert [(each.alarm, each.node or None) for each in found] == expected
    assert all(len(each.message) > 20 or each.alarm == "CORRUPT" for each in found)


def test_table_covers_every_alarm() -> None:
    """`NAMES` must be complete, so that the metrics also show inactive alarms."""
    tried = {alarm for _, expected in TABLE for alarm, _ in expected}
    assert tried == set(NAMES)
    assert len(RULES) == 15


def test_corrupt_alarm_names_all_suspects() -> None:
    [alarm] = raised(alarm_inputs(comparison=StateComparison({}, {"m2": 64, "m1": 64})))
    assert "n1 and n2" in alarm.message
    assert "no state has a majority" in alarm.message


def test_lagging_is_raised_after_a_delay_and_cleared_immediately() -> None:
    """An unresponsive member stays lagging, but a removed one does not."""
    tracker, member_ids = LagTracker(CONFIG), set(VOTERS)

    def at(now_s: float, applied: int | None) -> dict[str, int]:
        readings = {"m1": Reading(report({1_000: A}))}
        if applied is not None:
            readings["m3"] = Reading(report({9: A}, commit_index=9, applied_index=applied))
        tracker.note(readings, now_s, member_ids)
        return dict(tracker.lagging)

    assert at(0.0, 899) == {}
    assert at(4.9, 899) == {}
    assert at(5.0, 898) == {"m3": 102}
    assert at(5.5, None) == {"m3": 102}
    assert at(6.0, 900) == {}
    assert at(7.0, 899) == {}
    assert at(12.0, 899) == {"m3": 101}
    tracker.forget()
    assert tracker.lagging == {}
    assert at(13.0, 899) == {}
    assert at(18.0, 899) == {"m3": 101}
    member_ids.remove("m3")
    assert at(18.5, None) == {}


def test_alarm_names_are_stable() -> None:
    assert alarms.NAMES[:2] == ("NOSPACE", "SPACE_LOW")


@pytest.mark.parametrize(
    ("voters", "elections", "apart_s", "warns"),
    [(3, 5, 60, False), (3, 6, 60, True), (3, 20, 400, False), (5, 9, 60, False), (5, 10, 60, True)],
)
def test_repeated_elections_warn(monkeypatch, voters, elections, apart_s, warns):
    counter = ElectionCounter()
    for number in range(elections + 1):
        monkeypatch.setattr("time.monotonic", lambda now_s=number * apart_s: now_s)
        split_vote = SimpleNamespace(voters=range(voters), term=2 * number, leader_id=None)
        elected = SimpleNamespace(voters=range(voters), term=2 * number + 1, leader_id="m1")
        for status in (split_vote, elected, elected):
            counter.observe(status)
    assert bool(counter.warnings()) == warns
