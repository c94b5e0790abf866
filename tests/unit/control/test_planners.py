"""Table-driven tests of the planners: a view in, commands out."""

from __future__ import annotations

from typing import Literal

import pytest

from raftos.control import expiry, liveness, membership, upgrade
from raftos.control.view import LastResponses, Liveness, View
from raftos.levels import LEVEL, MIN_LEVEL
from raftos.state.domains import cluster, kv, members

LEASE_MS = 5_000
DOWN = [members.Mark("m-1", state="down", expect_state="alive")]
ALIVE = [members.Mark("m-1", state="alive", expect_state="down")]


@pytest.mark.parametrize(
    ("state", "responded_ms_ago", "leading_ms", "commands"),
    [
        ("alive", 0, 0, []),
        ("alive", 0, 60_000, []),
        ("alive", LEASE_MS - 1, 60_000, []),
        ("alive", LEASE_MS, 60_000, DOWN),
        ("alive", 90_000, 60_000, DOWN),
        ("alive", LEASE_MS, LEASE_MS - 1, []),
        ("alive", 90_000, LEASE_MS - 1, []),
        ("alive", LEASE_MS, LEASE_MS, DOWN),
        ("alive", None, LEASE_MS - 1, []),
        ("alive", None, LEASE_MS, DOWN),
        ("down", None, 60_000, []),
        ("down", LEASE_MS, 60_000, []),
        ("down", LEASE_MS - 1, 60_000, ALIVE),
        ("down", 0, 0, ALIVE),
        ("joining", None, 60_000, []),
        ("joining", 0, 60_000, []),
    ],
)
def test_liveness_marks_members_down_and_alive(
    state: Literal["joining", "alive", "down"],
    responded_ms_ago: int | None,
    leading_ms: int,
    commands: list[members.Mark],
) -> None:
    """Marking down needs `down_after_ms` of both silence and leadership; marking alive is immediate."""
    view = View(
        leading_ms=leading_ms, down_after_ms=LEASE_MS, members={"m-1": Liveness(state, responded_ms_ago)}
    )
    assert liveness.plan(view) == commands


@pytest.mark.parametrize(("changed_ms_ago", "count"), [(0, 0), (LEASE_MS - 1, 0), (LEASE_MS, 1), (-1, 1)])
def test_member_that_has_just_registered_is_not_marked_down(changed_ms_ago: int, count: int) -> None:
    restarted = Liveness("alive", 2 * LEASE_MS, changed_ms_ago)
    view = View(leading_ms=LEASE_MS, down_after_ms=LEASE_MS, members={"m-1": restarted})
    assert len(liveness.plan(view)) == count


def test_liveness_commands_are_ordered_by_member_id() -> None:
    """So the same view always gives the same plan."""
    silent, heard = Liveness("alive", None), Liveness("alive", 0)
    view = View(
        leading_ms=LEASE_MS, down_after_ms=LEASE_MS, members={"m-3": silent, "m-2": heard, "m-1": silent}
    )
    assert [getattr(command, "id", "") for command in liveness.plan(view)] == ["m-1", "m-3"]


def test_records_of_removed_members_are_deleted() -> None:
    known = dict.fromkeys(("m-3", "m-2", "m-1"), Liveness("alive", 0))
    removed = frozenset({"m-3", "m-1", "m-9"})
    view = View(leading_ms=0, down_after_ms=LEASE_MS, members=known, removed=removed)
    assert membership.plan(view) == [members.Forget("m-1"), members.Forget("m-3")]


@pytest.mark.parametrize(
    ("enabled", "registered", "proposed"),
    [
        (20, {}, None),
        (20, {"m-1": 20, "m-2": 20}, None),
        (20, {"m-1": 21, "m-2": 20}, None),
        (20, {"m-1": 21, "m-2": None}, None),
        (20, {"m-2": 21, "m-1": 21}, 21),
        (20, {"m-1": 22, "m-2": 21}, 21),
        (22, {"m-1": 21, "m-2": 21}, None),
    ],
)
def test_level_is_enabled_once_every_member_supports_it(
    enabled: int, registered: dict[str, int | None], proposed: int | None
) -> None:
    """The lowest registered level is proposed, and the level never decreases."""
    view = View(leading_ms=0, down_after_ms=LEASE_MS, level=enabled, registered_levels=registered)
    expected = [] if proposed is None else [cluster.Enable(proposed, tuple(sorted(registered)))]
    assert upgrade.plan(view) == expected


@pytest.mark.parametrize(("state", "is_enabled"), [("down", True), ("alive", False)])
def test_floor_is_enabled_despite_a_hold_and_members_that_are_down(state, is_enabled):
    view = View(
        leading_ms=0,
        down_after_ms=LEASE_MS,
        level=5,
        members={"m-1": Liveness("alive", 0), "m-2": Liveness(state, None)},
        registered_levels={"m-1": LEVEL, "m-2": 5, "m-3": None},
        is_level_held=True,
    )
    assert upgrade.plan(view) == ([cluster.Enable(MIN_LEVEL, ("m-1",))] if is_enabled else [])


def test_expiry_proposes_the_due_commands_in_order() -> None:
    due = (kv.Expire((kv.Seen("a", 1),)), kv.Expire((kv.Seen("b", 2),)))
    assert expiry.plan(View(leading_ms=0, down_after_ms=LEASE_MS, due=due)) == list(due)


def test_last_heard_tracks_the_latest_response_until_cleared() -> None:
    heard = LastResponses()
    heard.note(["m-1", "m-2"], 10.0)
    heard.note(["m-2"], 11.0)
    assert [heard.ms_ago(member, 12.5) for member in ("m-1", "m-2", "m-3")] == [2_500, 1_500, None]
    heard.forget()
    assert heard.ms_ago("m-1", 12.5) is None
