"""Applies entries whose cluster time differs from the wall clock."""

from __future__ import annotations

from raftos.state.command import Command, decode_result, encode_entry, encode_request
from tests.unit.state.feeder import Feeder

OFF_MS, YEAR_MS = 78_000, 365 * 86_400_000


def at(feeder: Feeder, time_ms: int, wall_ms: int, *commands: Command) -> None:
    """Apply the commands as one entry with the given cluster time and wall-clock time."""
    feeder.now_ms = time_ms
    requests = [encode_request(feeder.new_id(), command) for command in commands]
    [results] = feeder.apply(encode_entry(time_ms, requests, wall_ms))
    assert all(hasattr(decode_result(result), "value") for result in results)
