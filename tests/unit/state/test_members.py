"""The commands and queries of the members domain."""

from __future__ import annotations

from typing import Literal

import pytest

from raftos.errors import InvalidInput, NotFound, TooLarge
from raftos.levels import LEVEL
from raftos.state.command import Command, Ok, Rejected
from raftos.state.compat.messages import released_text
from raftos.state.domains import members
from tests.unit.state.feeder import START_MS, Feeder

Marking = Literal["alive", "down"]


def register(member_id: str = "m-1", name: str = "n1", version: str = "1.0") -> members.Register:
    return members.Register(
        id=member_id,
        name=name,
        endpoint="http://127.0.0.1:1",
        peer_address="127.0.0.1:2",
        version=version,
        level=LEVEL,
    )


def test_registered_member_is_found_by_id_and_name(feeder: Feeder) -> None:
    feeder.ok(register())
    expected = members.Member(
        "m-1", "n1", "http://127.0.0.1:1", "127.0.0.1:2", "1.0", "alive", START_MS, LEVEL
    )
    assert feeder.ask(members.Get(id="m-1")) == expected
    assert feeder.ask(members.Get(name="n1")) == expected
    assert feeder.ask(members.List()) == members.Members([expected])


def test_registering_again_updates_attributes_and_keeps_the_id(feeder: Feeder) -> None:
    feeder.ok(register())
    feeder.now_ms += 5
    feeder.ok(register(name="renamed", version="2.0"))
    [member] = feeder.ask(members.List()).items
    assert member.id == "m-1"
    assert member.name == "renamed"
    assert member.version == "2.0"
    assert member.since_ms == START_MS


def test_member_names_are_unique(feeder: Feeder) -> None:
    feeder.ok(register())
    [result] = feeder.do(register("m-2", "n1"))
    assert isinstance(result, Rejected)
    assert result.code == "conflict"
    feeder.do(register("m-1", "n9"), register("m-2", "n1"))
    assert [member.id for member in feeder.ask(members.List()).items] == ["m-2", "m-1"]


def announce(member_id: str = "m-1", name: str = "n1") -> members.Announce:
    return members.Announce(member_id, name, "http://127.0.0.1:1", "127.0.0.1:2")


def bring(feeder: Feeder, state: str | None) -> None:
    """Put the member m-1 into the given state."""
    steps: dict[str | None, list[Command]] = {
        None: [],
        "joining": [announce()],
        "alive": [register()],
        "down": [register(), members.Mark("m-1", state="down", expect_state="alive")],
        "removed": [register(), members.Forget("m-1")],
    }
    for step in steps[state]:
        feeder.ok(step)


@pytest.mark.parametrize(
    ("recorded", "command", "outcome"),
    [
        (None, announce(), "joining"),
        ("joining", announce(), "joining"),
        ("alive", announce(), "alive"),
        ("down", announce(), "down"),
        ("removed", announce(), "conflict"),
        (None, register(), "alive"),
        ("joining", register(), "alive"),
        ("alive", register(), "alive"),
        ("down", register(), "alive"),
        ("removed", register(), "conflict"),
        (None, members.Forget("m-1"), "removed"),
        ("joining", members.Forget("m-1"), "removed"),
        ("alive", members.Forget("m-1"), "removed"),
        ("down", members.Forget("m-1"), "removed"),
        ("removed", members.Forget("m-1"), "removed"),
    ],
)
def test_announce_register_and_forget_follow_the_state_table(
    feeder: Feeder, recorded: str | None, command: Command, outcome: str
) -> None:
    """Checks the table in `members/types.py`, cell by cell."""
    bring(feeder, recorded)
    [result] = feeder.do(command)
    if isinstance(result, Rejected):
        assert result.code == outcome
    elif outcome == "removed":
        assert [gone.id for gone in feeder.ask(members.ListRemoved()).items] == ["m-1"]
        assert feeder.ask(members.List()).items == []
    else:
        assert feeder.ask(members.Get(id="m-1")).state == outcome


def test_removal_frees_the_name_and_only_recent_removals_are_retained(
    feeder: Feeder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(members.domain, "MAX_REMOVED", 3)
    for number in range(5):
        feeder.now_ms += 1
        feeder.do(announce(f"m-{number}"), members.Forget(f"m-{number}"))
    gone = feeder.ask(members.ListRemoved()).items
    assert [(each.id, each.name) for each in gone] == [("m-4", "n1"), ("m-3", "n1"), ("m-2", "n1")]
    feeder.ok(announce("m-9"))


@pytest.mark.parametrize("newcomer", [announce("m-9", "n9"), register("m-9", "n9")])
def test_member_limit_rejects_only_new_members(
    feeder: Feeder, monkeypatch: pytest.MonkeyPatch, newcomer: Command
) -> None:
    monkeypatch.setattr(members.domain, "MAX_MEMBERS", 2)
    feeder.ok(announce("m-1", "n1"))
    feeder.ok(register("m-2", "n2"))
    [result] = feeder.do(newcomer)
    assert isinstance(result, Rejected)
    assert result.code == "limit_reached"
    assert "limit of 2 members" in result.message
    feeder.ok(register("m-1", "n1"))
    feeder.ok(announce("m-2", "renamed"))
    feeder.ok(members.Forget("m-1"))
    feeder.ok(newcomer)


@pytest.mark.parametrize(
    ("recorded", "state", "expect_state", "outcome"),
    [
        (None, "down", "alive", "not_found"),
        ("removed", "down", "alive", "not_found"),
        ("joining", "down", "alive", "conflict"),
        ("joining", "alive", "down", "conflict"),
        ("alive", "down", "alive", "down"),
        ("alive", "alive", "down", "conflict"),
        ("down", "alive", "down", "alive"),
        ("down", "down", "alive", "conflict"),
        ("alive", "alive", "alive", "invalid"),
        ("down", "down", "down", "invalid"),
    ],
)
def test_mark_follows_the_state_table(
    feeder: Feeder, recorded: str | None, state: Marking, expect_state: Marking, outcome: str
) -> None:
    """Checks the table in `members/types.py`, cell by cell."""
    bring(feeder, recorded)
    feeder.now_ms += 7
    [result] = feeder.do(members.Mark("m-1", state=state, expect_state=expect_state))
    if isinstance(result, Ok):
        member = feeder.ask(members.Get(id="m-1"))
        assert member.state == outcome
        assert member.since_ms == START_MS + 7
    else:
        assert isinstance(result, Rejected)
        assert result.code == outcome


def test_registering_marks_a_down_member_alive(feeder: Feeder) -> None:
    feeder.do(register(), members.Mark("m-1", state="down", expect_state="alive"))
    feeder.now_ms += 9
    feeder.ok(register())
    member = feeder.ask(members.Get(id="m-1"))
    assert member.state == "alive"
    assert member.since_ms == START_MS + 9


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (register(""), InvalidInput),
        (register("m-1", ""), InvalidInput),
        (register("m-1", "two words"), InvalidInput),
        (register("m-1", "n\n"), InvalidInput),
        (register("m-1", "ñ"), InvalidInput),
        (register("m" * 257), TooLarge),
        (members.Mark("", state="down", expect_state="alive"), InvalidInput),
        (announce(""), InvalidInput),
        (announce("m-1", "two words"), InvalidInput),
        (announce("m-1", "n" * 257), TooLarge),
        (members.Forget(""), InvalidInput),
    ],
)
def test_invalid_command_is_rejected_by_validate_and_apply(
    feeder: Feeder, command: Command, error: type[InvalidInput]
) -> None:
    with pytest.raises(error) as caught:
        command.validate()
    assert feeder.do(command) == [Rejected(caught.value.code, released_text(caught.value.args[0]))]


@pytest.mark.parametrize(
    ("query", "error"),
    [
        (members.Get(), InvalidInput),
        (members.Get(id="m-1", name="n1"), InvalidInput),
        (members.Get(id=""), InvalidInput),
        (members.Get(id="m-9"), NotFound),
        (members.Get(name="n9"), NotFound),
    ],
)
def test_get_needs_exactly_one_existing_id_or_name(
    feeder: Feeder, query: members.Get, error: type[InvalidInput | NotFound]
) -> None:
    feeder.ok(register())
    with pytest.raises(error):
        feeder.ask(query)
