"""Tests that the history checker of `raftos dev chaos` detects every kind of violation."""

from __future__ import annotations

import pytest

from raftos_cli.dev.chaos import find_violations

KEPT = [(1, "w1 1"), (2, "w2 1"), (3, "w1 3")]


@pytest.mark.parametrize(
    ("found", "acknowledged", "said"),
    [
        (KEPT, {"w1 1": 1, "w1 3": 3}, ""),
        (KEPT, {"w1 2": 2}, "acknowledged messages are missing"),
        (KEPT, {"w2 1": 3}, "acknowledged messages are missing"),
        ([*KEPT, (4, "w1 3")], {"w1 3": 4}, "are duplicated"),
        ([KEPT[0], KEPT[2]], {}, "gaps"),
        ([(1, "w1 2"), (2, "w1 1")], {}, "comes after a later message"),
    ],
)
def test_missing_moved_duplicated_and_reordered_messages_are_detected(
    found: list[tuple[int, str]], acknowledged: dict[str, int], said: str
) -> None:
    violations = list(find_violations(found, acknowledged))
    assert any(said in violation for violation in violations) if said else not violations
