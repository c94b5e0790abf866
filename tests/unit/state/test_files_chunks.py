"""A simulation of the chunk protocol: no crash loses a replica, and each of its rules is necessary."""

from __future__ import annotations

import pytest

from tests.simulation.chunks import RULES, run

FOUND = {"claim": 49, "note": 190, "no": 100, "linear": 5, "confirm": 277, "sync": 0, "again": 266}
"""For each protocol rule, a seed that loses replicas when the rule is disabled."""


@pytest.mark.parametrize("seed", range(12))
def test_every_chunk_keeps_its_replicas(seed: int) -> None:
    """At the end, replica nodes also store exactly the referenced chunks."""
    assert run(seed) is None


@pytest.mark.parametrize("rule", RULES)
def test_disabling_any_rule_loses_replicas(rule: str) -> None:
    assert "a chunk of a committed file" in (run(FOUND[rule], rule) or "")
    assert run(FOUND[rule]) is None
