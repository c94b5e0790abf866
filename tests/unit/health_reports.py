"""Builds members' health reports, and the inputs of alarms."""

from __future__ import annotations

from typing import Any

import msgspec

from raftos.config import Config
from raftos.consensus.base import Role
from raftos.levels import LEVEL
from raftos.member.health.alarms import AlarmInputs
from raftos.member.health.reports import Reading, Report
from raftos.rpc.cluster import StateHash
from raftos.state.tally import STATE_BYTES

A, B, C = b"a" * 16, b"b" * 16, b"c" * 16
Stamps = dict[int, bytes]
CONFIG = Config(
    cluster="test",
    cluster_id="c",
    member_id="m1",
    name="n1",
    data_dir="",
    secret_file="",
    voters=(),
    peer_address="127.0.0.1:1",
    api_address="127.0.0.1:1",
    lagging_entries=100,
    lagging_after_ms=5_000,
    clock_skew_ms=1_000,
)
VOTERS = ("m1", "m2", "m3")


def report(stamps: Stamps, *, lost: str | None = None, **fields: object) -> Report:
    """Build a member's report with these hashes by index; the highest index is its applied index."""
    index = max(stamps)
    values: dict[str, object] = {
        "role": Role.FOLLOWER,
        "leader_id": "m1",
        "term": 1,
        "commit_index": index,
        "applied_index": index,
        "synced_index": index,
        "version": "1",
        "load": {},
        "trouble": None,
        "state_hash": StateHash(index, stamps[index].hex()),
        "stamps": list(stamps.items())[:-1],
        "lost": lost,
        "level": LEVEL,
        "wall_ms": 5,
        "lagging": {},
        **fields,
    }
    return msgspec.convert(values, Report)


READINGS = {voter: Reading(report({9: A})) for voter in VOTERS}


def alarm_inputs(**overrides: Any) -> AlarmInputs:
    """Return the alarm inputs of a healthy three-member cluster, with the given fields overridden."""
    usual: dict[str, Any] = {
        "config": CONFIG,
        "tallies": {STATE_BYTES: 0},
        "limits": {STATE_BYTES: 1000},
        "names": {"m1": "n1", "m2": "n2", "m3": "n3"},
        "voters": VOTERS,
        "readings": READINGS,
        "clock": "m1",
    }
    return AlarmInputs(**usual | overrides)
