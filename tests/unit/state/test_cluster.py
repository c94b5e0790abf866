"""Feature levels: what blocks a level, what enables it, and what is rejected until then."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar

import msgspec
import pytest

from raftos.levels import LEVEL
from raftos.state.command import (
    Command,
    Ok,
    Query,
    Rejected,
    Result,
)
from raftos.state.domain import Context, Domain
from raftos.state.domains import cluster, members, quota
from raftos.state.domains.table import DOMAINS
from raftos.state.machine import CannotApply
from raftos.state.tally import Tally
from tests.unit.state.feeder import Feeder

# A domain whose command needs a higher feature level.


class Fresh(Command, frozen=True, tag="fresh.do"):
    """A command that needs level 2."""

    since: ClassVar[int] = 2


class Nothing(Query, frozen=True, tag="fresh.nothing"):
    """A placeholder query."""


class Done(msgspec.Struct, frozen=True):
    done: bool


def apply_fresh(_db: sqlite3.Connection, _command: Fresh, _context: Context) -> Result:
    return Ok(Done(True))


FRESH = Domain(
    name="fresh",
    schema="",
    commands={Fresh: apply_fresh},
    queries={Nothing: lambda _db, _query: Done(False)},
    answers={Fresh: Done, Nothing: Done},
    tallies={"fresh.things": Tally(1_000, since=2)},
    check=lambda _: (),
)


def registered(number: int, level: int) -> members.Register:
    return members.Register(f"m-{number}", f"n{number}", "", "", "1", level)


def upgraded(feeder: Feeder, *levels: int) -> None:
    """Start the cluster at level 1, then register the members m-1, m-2, ... with these levels."""
    for number, level in enumerate((1, *levels)):
        feeder.ok(registered(max(number, 1), level))


def rejection(feeder: Feeder, command: Command) -> Rejected:
    [result] = feeder.do(command)
    assert isinstance(result, Rejected), result
    return result


def test_cluster_starts_at_its_first_members_level(feeder: Feeder) -> None:
    assert feeder.machine.level == 0
    feeder.ok(registered(1, 2))
    assert feeder.machine.level == feeder.ask(cluster.Show()).level == 2
    assert rejection(feeder, registered(2, 1)).code == "conflict"


def test_enabled_level_persists_and_never_goes_down(feeder: Feeder) -> None:
    upgraded(feeder, 2, 2)
    assert feeder.machine.level == feeder.ask(cluster.Show()).level == 1
    assert feeder.ok(cluster.Enable(2, ("m-1", "m-2"))) == {"level": 2}
    feeder.reopen()
    assert feeder.machine.level == feeder.ask(cluster.Show()).level == 2
    assert rejection(feeder, cluster.Enable(2, ("m-1", "m-2"))).code == "conflict"
    assert rejection(feeder, cluster.Enable(1, ("m-1", "m-2"))).code == "conflict"


@pytest.mark.parametrize(
    ("levels", "named", "blamed"),
    [
        ((2, 1), ("m-1", "m-2"), "n2"),
        ((2, 2), ("m-1", "m-2", "m-3"), "m-3"),
        ((2, 1), ("m-1",), "n2"),
    ],
)
def test_one_old_member_blocks_the_level(
    feeder: Feeder, levels: tuple[int, ...], named: tuple[str, ...], blamed: str
) -> None:
    """The rejection names the member, whether it is listed, alive or not yet registered."""
    upgraded(feeder, *levels)
    rejected = rejection(feeder, cluster.Enable(2, named))
    assert rejected.code == "not_enabled"
    assert blamed in rejected.message
    assert feeder.machine.level == 1


def test_down_member_outside_the_configuration_does_not_block(feeder: Feeder) -> None:
    upgraded(feeder, 2, 1)
    feeder.ok(members.Mark("m-2", state="down", expect_state="alive"))
    assert rejection(feeder, cluster.Enable(2, ("m-1", "m-2"))).code == "not_enabled"
    feeder.ok(cluster.Enable(2, ("m-1",)))


def test_member_below_the_enabled_level_cannot_register(feeder: Feeder) -> None:
    upgraded(feeder, 2)
    feeder.ok(cluster.Enable(2, ("m-1",)))
    rejected = rejection(feeder, registered(2, 1))
    assert rejected.code == "conflict"
    assert "install the version" in rejected.message
    assert [member.id for member in feeder.ask(members.List()).items] == ["m-1"]


def test_command_is_rejected_until_its_level_is_enabled(feeders: Callable[..., Feeder]) -> None:
    feeder = feeders(domains=(*DOMAINS, FRESH))
    upgraded(feeder, 2)
    rejected = rejection(feeder, Fresh())
    assert rejected.code == "not_enabled"
    assert "fresh.do" in rejected.message
    feeder.do(cluster.Enable(2, ("m-1",)))
    assert feeder.ok(Fresh()) == {"done": True}


def test_quota_appears_once_its_level_is_enabled(feeders: Callable[..., Feeder]) -> None:
    """Until then, members of different versions must give the same results."""
    newer, older = feeders(domains=(*DOMAINS, FRESH)), feeders()
    for feeder in (newer, older):
        upgraded(feeder, 2)
        assert rejection(feeder, quota.Set("fresh.things", 5)).code == "not_found"
        assert "fresh.things" not in [item.name for item in feeder.ask(quota.List()).items]
    assert newer.machine.state_hash == older.machine.state_hash
    newer.ok(cluster.Enable(2, ("m-1",)))
    assert newer.ok(quota.Set("fresh.things", 5))["most"] == 5
    assert quota.Quota("fresh.things", 0, 5) in newer.ask(quota.List()).items


@pytest.mark.parametrize("is_new", [True, False])
def test_member_stops_at_an_unsupported_level(feeder: Feeder, is_new: bool) -> None:
    """Skipping the entry would make its state diverge from that of the other members."""
    command: Command = registered(1, LEVEL + 1)
    if not is_new:
        upgraded(feeder, LEVEL + 1)
        command = cluster.Enable(LEVEL + 1, ("m-1",))
    before = (feeder.machine.applied_index, feeder.machine.state_hash)
    with pytest.raises(CannotApply, match=f"supports up to {LEVEL}"):
        feeder.apply(feeder.entry((feeder.new_id(), command)))
    assert (feeder.machine.applied_index, feeder.machine.state_hash) == before


def test_stamps_are_recorded_at_fixed_indexes_after_success(tmp_path: Path) -> None:
    """Batching does not affect the stamps, and a restart records the current position."""
    one, other = Feeder(tmp_path / "one"), Feeder(tmp_path / "other")
    entries = [one.entry((one.new_id(), members.Register("m", "n", "", "", str(at), 1))) for at in range(200)]
    for entry in entries:
        one.apply(entry)
    other.apply(*entries[:130])
    other.apply(*entries[130:])
    assert [index for index, _ in one.machine.stamps] == [0, 64, 128, 192]
    assert one.machine.stamps == other.machine.stamps
    other.reopen()
    assert other.machine.stamps == ((200, other.machine.state_hash),)
    with pytest.raises(CannotApply):
        other.apply(*[other.entry()] * 60, b"unreadable")
    assert len(other.machine.stamps) == 1
    one.close()
    other.close()
