"""Changing and deleting rooms, and what a copy of the state retains of removed text."""

import random

import pytest

from raftos.errors import NotFound
from raftos.state.domains.chat import (
    Archive,
    Create,
    Delete,
    Edit,
    History,
    Mark,
    Redact,
    Reopen,
    Rooms,
    Search,
    SetRetention,
    Unread,
)
from raftos.state.features import required_level
from tests.unit.enabling import enabled
from tests.unit.state.chat_messages import code_of, found, post, sequences, settle


@pytest.fixture
def latest(feeder):
    enabled(feeder.machine)
    feeder.ok(Create("r"))
    return feeder


def test_room_changes_need_level_5(room):
    assert [code_of(each) for each in room.do(SetRetention("r", 1), Delete("r"))] == ["not_enabled"] * 2


def test_retention_can_be_set_and_removed(latest):
    latest.do(*[post()] * 5, SetRetention("r", keep_messages=2))
    settle(latest)
    assert sequences(latest) == [4, 5]
    latest.do(SetRetention("r"), post())
    settle(latest)
    assert sequences(latest) == [4, 5, 6]
    latest.ok(SetRetention("r", keep_ms=1_000))
    latest.now_ms += 1_000
    settle(latest)
    assert sequences(latest) == []
    assert [code_of(each) for each in latest.do(SetRetention("s"), Delete("s"))] == ["not_found"] * 2


def test_deleting_a_room_frees_its_name_and_space(latest):
    latest.do(Create("empty"), post("hello kept"), Delete("empty"))
    size_bytes = latest.machine.tallies["state.bytes"]
    latest.do(Create("s"), *[post(room="s")] * 600)
    settle(latest)
    latest.do(*[post(room="s")] * 600, Mark("s", "bob", 3), Delete("s"))
    latest.machine.check()
    with pytest.raises(NotFound):
        latest.ask(History("s"))
    assert [each.room for each in latest.ask(Rooms()).items] == ["r"]
    page = latest.ask(Search("hello", limit=1))
    assert [each.text for each in page.items] == ["hello kept"]
    assert page.more is False
    latest.do(Create("s"), post("hello again", room="s"))
    for _ in ("before the sweep", "after it"):
        assert found(latest, "hello") == [("s", 1), ("r", 1)]
        settle(latest)
    latest.ok(Delete("s"))
    settle(latest)
    assert latest.machine.tallies["state.bytes"] == size_bytes


@pytest.mark.slow
@pytest.mark.parametrize("level", ["released", "latest", "upgrading"])
def test_copy_lacks_removed_text(feeder, tmp_path, level):
    if level == "latest":
        enabled(feeder.machine)
    source = random.Random(1)
    words = [source.randbytes(12).hex() for _ in range(400)]
    feeder.do(Create("r"), Create("short", keep_messages=1))
    for word in words:
        feeder.do(post(f"password {word}"), post(f"expiring {word[::-1]}", room="short"))
        if source.random() < 0.3:
            settle(feeder)
    settle(feeder)
    if level == "upgrading":
        enabled(feeder.machine)
    for at in range(1, 400, 2):
        feeder.ok(Redact("r", at, "ann") if at % 4 == 1 else Edit("r", at, "corrected", "ann"))
    feeder.machine.copy_to(tmp_path / "copy")
    content = (tmp_path / "copy").read_bytes()
    # The index shares prefixes between neighbouring words, so look for their middles.
    assert [word for word in words if word[5:20].encode() in content] == words[1::2]
    assert [word for word in words if word[::-1][5:20].encode() in content] == words[-1:]
    (tmp_path / "copy").rename(feeder.folder / "copy")
    feeder.machine.replace_by_copy(feeder.folder / "copy")
    assert found(feeder, words[1]) == [("r", 2)]


def test_reopened_room_continues_its_history(latest):
    latest.do(post(), Archive("r"))
    assert [code_of(each) for each in latest.do(post(), Reopen("s"))] == ["conflict", "not_found"]
    *_, again = latest.do(Reopen("r"), post(), post(), Reopen("r"))
    assert code_of(again) == "conflict"
    assert sequences(latest) == [1, 2, 3]


def test_reopening_needs_its_level(room):
    assert code_of(room.do(Archive("r"), Reopen("r"))[1]) == "not_enabled"


@pytest.mark.parametrize(("level", "edited"), [(13, []), (14, [(1,)])])
def test_edited_mentions_are_recorded_from_their_level(feeder, level, edited):
    enabled(feeder.machine, level)
    for command in (Create("r"), post(), Mark("r", "bob", 1), Edit("r", 1, "@bob", "ann")):
        feeder.ok(command)
    assert [each.edited for each in feeder.ask(Unread("bob")).items] == edited


def test_mark_with_a_revision_needs_its_level():
    assert required_level(Mark("r", "bob", 1, revision=1)) == 14
