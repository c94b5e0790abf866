"""Feature levels: what holds one down, what enables it, and what is refused until then."""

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

# A command of a version to come.


class Fresh(Command, frozen=True, tag="fresh.do"):
    """Do something that level 2 brought."""

    since: ClassVar[int] = 2


class Nothing(Query, frozen=True, tag="fresh.nothing"):
    """Nothing."""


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
    """The cluster began at level 1, and its members m-1, m-2, ... are of these levels now."""
    for number, level in enumerate((1, *levels)):
        feeder.ok(registered(max(number, 1), level))


def refusal(feeder: Feeder, command: Command) -> Rejected:
    [result] = feeder.do(command)
    assert isinstance(result, Rejected), result
    return result


def test_a_cluster_begins_at_the_level_of_its_first_member(feeder: Feeder) -> None:
    """So a new one has everything at once; who is older has to be upgraded first."""
    assert feeder.machine.level == 0
    feeder.ok(registered(1, 2))
    assert feeder.machine.level == feeder.ask(cluster.Show()).level == 2
    assert refusal(feeder, registered(2, 1)).code == "conflict"


def test_an_enabled_level_rises_once(feeder: Feeder) -> None:
    """Enabled is what the log says, and it is still so after a restart."""
    upgraded(feeder, 2, 2)
    assert feeder.machine.level == feeder.ask(cluster.Show()).level == 1
    assert feeder.ok(cluster.Enable(2, ("m-1", "m-2"))) == {"level": 2}
    feeder.reopen()
    assert feeder.machine.level == feeder.ask(cluster.Show()).level == 2
    assert refusal(feeder, cluster.Enable(2, ("m-1", "m-2"))).code == "conflict"
    assert refusal(feeder, cluster.Enable(1, ("m-1", "m-2"))).code == "conflict"


@pytest.mark.parametrize(
    ("levels", "named", "blamed"),
    [
        ((2, 1), ("m-1", "m-2"), "n2"),
        ((2, 2), ("m-1", "m-2", "m-3"), "m-3"),
        ((2, 1), ("m-1",), "n2"),
    ],
)
def test_one_old_member_holds_the_level_down(
    feeder: Feeder, levels: tuple[int, ...], named: tuple[str, ...], blamed: str
) -> None:
    """Named or alive, or never registered: who cannot read what comes with a level is named."""
    upgraded(feeder, *levels)
    refused = refusal(feeder, cluster.Enable(2, named))
    assert refused.code == "not_enabled"
    assert blamed in refused.message
    assert feeder.machine.level == 1


def test_a_member_that_is_down_and_no_longer_named_holds_nothing_down(feeder: Feeder) -> None:
    """It was removed: its row tells of the past."""
    upgraded(feeder, 2, 1)
    feeder.ok(members.Mark("m-2", state="down", expect_state="alive"))
    assert refusal(feeder, cluster.Enable(2, ("m-1", "m-2"))).code == "not_enabled"
    feeder.ok(cluster.Enable(2, ("m-1",)))


def test_nobody_registers_below_the_enabled_level(feeder: Feeder) -> None:
    """A member of an old version could not read the log; it is told which version to install."""
    upgraded(feeder, 2)
    feeder.ok(cluster.Enable(2, ("m-1",)))
    refused = refusal(feeder, registered(2, 1))
    assert refused.code == "conflict"
    assert "install the version" in refused.message
    assert [member.id for member in feeder.ask(members.List()).items] == ["m-1"]


def test_what_came_with_a_level_is_refused_until_it_is_enabled(feeders: Callable[..., Feeder]) -> None:
    """In the machine as well: an entry proposed just before is no way around."""
    feeder = feeders(domains=(*DOMAINS, FRESH))
    upgraded(feeder, 2)
    refused = refusal(feeder, Fresh())
    assert refused.code == "not_enabled"
    assert "fresh.do" in refused.message
    feeder.do(cluster.Enable(2, ("m-1",)))
    assert feeder.ok(Fresh()) == {"done": True}


def test_a_quota_is_known_once_its_level_is_enabled(feeders: Callable[..., Feeder]) -> None:
    """Members of two versions answer alike: the newer one counts already what the older does not know."""
    newer, older = feeders(domains=(*DOMAINS, FRESH)), feeders()
    for feeder in (newer, older):
        upgraded(feeder, 2)
        assert refusal(feeder, quota.Set("fresh.things", 5)).code == "not_found"
        assert "fresh.things" not in [item.name for item in feeder.ask(quota.List()).items]
    assert newer.machine.state_hash == older.machine.state_hash
    newer.ok(cluster.Enable(2, ("m-1",)))
    assert newer.ok(quota.Set("fresh.things", 5))["most"] == 5
    assert quota.Quota("fresh.things", 0, 5) in newer.ask(quota.List()).items


@pytest.mark.parametrize("is_new", [True, False])
def test_a_member_stops_at_a_level_its_version_does_not_know(feeder: Feeder, is_new: bool) -> None:
    """The others enable it, in a new cluster or an old one; to pass over it would make another state."""
    command: Command = registered(1, LEVEL + 1)
    if not is_new:
        upgraded(feeder, LEVEL + 1)
        command = cluster.Enable(LEVEL + 1, ("m-1",))
    before = (feeder.machine.applied_index, feeder.machine.state_hash)
    with pytest.raises(CannotApply, match=f"supports up to {LEVEL}"):
        feeder.apply(feeder.entry((feeder.new_id(), command)))
    assert (feeder.machine.applied_index, feeder.machine.state_hash) == before


def test_stamps_are_noted_at_the_same_indexes_and_only_once_saved(tmp_path: Path) -> None:
    """However the log is cut into turns; a start notes where it stands."""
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
