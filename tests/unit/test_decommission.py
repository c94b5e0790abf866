"""The conditions under which a leaving member's chunks are safely replicated elsewhere."""

from __future__ import annotations

import pytest

from raftos.member.health.maintenance import removal_blocker
from raftos.rpc.chunks import StoreReport
from raftos.state.domains.files import GroupHolders

HELD = GroupHolders(2, 3, ("m1", "m2", "m3"), (), 7)
TAKEN = GroupHolders(2, 3, ("m2", "m3", "m4"), ("m1",), 9)


@pytest.mark.parametrize(
    ("group", "others", "why"),
    [
        (HELD, StoreReport(revision=9), "no other replica yet"),
        (TAKEN, StoreReport(revision=8), "not checked for missing"),
        (TAKEN, StoreReport(revision=9, unchecked=[2], lacking={2: 5}), "m4 has 1 placement groups"),
        (TAKEN, StoreReport(revision=9, unchecked=[2], capacity_bytes=10**9), "too full"),
        (TAKEN, StoreReport(revision=9, unchecked=[], failed=[2], lacking={2: 5}), "5 chunks"),
        (TAKEN, StoreReport(revision=9, unchecked=[], lacking={2: 5}), ""),
        (TAKEN, StoreReport(revision=9), ""),
    ],
)
def test_member_can_leave_only_when_no_chunks_are_missing(
    group: GroupHolders, others: StoreReport, why: str
) -> None:
    """The leaving member's own report is ignored."""
    found = removal_blocker(
        "m1", [group], {"m1": StoreReport(), "m2": StoreReport(revision=9), "m4": others}, {}, down=["m3"]
    )
    assert why in (found or "")
    assert bool(found) == bool(why)


def test_removal_needs_reports_from_a_majority_of_replicas() -> None:
    """A member busy fetching may not report, but one of three being down does not block removal."""
    alone = GroupHolders(0, 1, ("m4",), ("m1",), 9)
    known = {"m1": StoreReport(revision=9), "m2": StoreReport(revision=9), "m4": StoreReport(revision=9)}
    assert not removal_blocker("m1", [alone, TAKEN], known, {}, down=["m3"])
    assert "m3" in removal_blocker("m1", [alone, TAKEN], known, {})
    del known["m4"]
    assert "too few replicas" in removal_blocker("m1", [alone], known, {})
