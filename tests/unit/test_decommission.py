"""A member may go once others have all that it keeps: a table of what is seen meanwhile."""

from __future__ import annotations

import pytest

from raftos.member.handlers.decommission import left
from raftos.rpc.chunks import StoreReport
from raftos.state.domains.files import GroupHolders

HELD = GroupHolders(2, 3, ("m1", "m2", "m3"), (), 7)
TAKEN = GroupHolders(2, 3, ("m2", "m3", "m4"), ("m1",), 9)


@pytest.mark.parametrize(
    ("group", "others", "why"),
    [
        (HELD, StoreReport(revision=9), "no other replica yet"),
        (TAKEN, StoreReport(revision=8), "not checked for missing"),
        (TAKEN, StoreReport(revision=9, lacking={2: 5}), "5 chunks"),
        (TAKEN, StoreReport(revision=9), ""),
    ],
)
def test_a_member_goes_only_once_nobody_lacks_anything(
    group: GroupHolders, others: StoreReport, why: str
) -> None:
    """Whatever the leaving one reports of itself."""
    found = left("m1", [group], {"m1": StoreReport(), "m2": StoreReport(revision=9), "m4": others})
    assert why in found
    assert bool(found) == bool(why)


def test_silence_does_not_mean_that_nothing_is_lacking() -> None:
    """One that is busy fetching may not answer; one of three that is down for good holds nobody up."""
    alone = GroupHolders(0, 1, ("m4",), ("m1",), 9)
    known = {"m1": StoreReport(revision=9), "m2": StoreReport(revision=9), "m4": StoreReport(revision=9)}
    assert not left("m1", [alone, TAKEN], known)
    del known["m4"]
    assert "too few replicas" in left("m1", [alone], known)
