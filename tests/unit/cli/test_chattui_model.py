"""Tests of the terminal chat's model and message layout, without a terminal or a cluster."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.text import Text

from raftos.client.events import Event
from raftos.rpc.beacons import Beacon
from raftos.state.domains.chat import Message, RoomInfo
from raftos_cli.chat.tui import model as models
from raftos_cli.chat.tui import text as looks
from raftos_cli.chat.tui.blocks import blocks, wrapped
from raftos_cli.chat.tui.model import Model
from raftos_cli.common.sanitizer import is_safe

ROOM = "general"


@pytest.fixture(autouse=True)
def utc(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set the local time zone to UTC."""
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


def said(sequence: int, text: str = "", *, sender: str = "bob", **rest: Any) -> Message:
    at = f"2026-11-21T10:{sequence % 60:02}:00.000Z"
    return Message(sequence, sender, text or f"text {sequence}", at, login=sender, **rest)


def make_messages(first: int, last: int) -> list[Message]:
    return [said(sequence) for sequence in range(first, last + 1)]


def happened(kind: str, **fields: Any) -> Event:
    return Event(f"chat.{kind}", 1, 0, {"room": ROOM, **fields})


def model_with_room(first: int, last: int, *, read: int | None = None, low: int | None = None) -> Model:
    """Return ada's model with one room of messages `first` to `last`, and a window from `low` to `last`."""
    model = Model("ada")
    model.list_rooms([RoomInfo(ROOM, first, last, archived=False)])
    model.read_up_to(ROOM, last if read is None else read)
    model.show(ROOM, make_messages(low or first, last), first, last)
    return model


def sequences(model: Model) -> list[int]:
    assert model.window is not None
    return [message.sequence for message in model.window.messages]


# Rooms.


@pytest.mark.parametrize(
    ("events", "unread"),
    [
        ([], 2),
        ([happened("posted", sequence=11, sender="bob")], 3),
        ([happened("posted", sequence=11, sender="bob")] * 2, 3),
        ([happened("marked", reader="ada", sequence=10)], 0),
        ([happened("marked", reader="bob", sequence=10)], 2),
        ([happened("trimmed", first=10)], 1),
        ([happened("trimmed", first=11)], 0),
        ([happened("edited", sequence=9)], 2),
        ([happened("archived")], 2),
    ],
)
def test_unread_counts_retained_messages_after_the_marker(events: Sequence[Event], unread: int) -> None:
    model = Model("ada")
    model.list_rooms([RoomInfo(ROOM, 1, 10, archived=False)])
    assert model.rooms[ROOM].unread == 0, "not known yet"
    model.read_up_to(ROOM, 8)
    for event in events:
        model.apply_event(event)
    assert model.rooms[ROOM].unread == unread


def test_events_create_and_archive_rooms_and_ignore_unknown_ones() -> None:
    model = Model("ada")
    model.apply_event(happened("posted", sequence=1, sender="bob"))
    assert not model.rooms
    for event in (happened("created"), happened("posted", sequence=1, sender="bob"), happened("archived")):
        model.apply_event(event)
    assert model.rooms[ROOM].unread == 1
    assert model.rooms[ROOM].archived is True


@pytest.mark.parametrize(
    ("unread", "archived", "chosen"),
    [(set(), set(), "a"), ({"c"}, set(), "c"), ({"c"}, {"c"}, "a"), (set(), {"a", "b"}, "c")],
)
def test_initial_room_prefers_unread_and_unarchived(
    unread: set[str], archived: set[str], chosen: str
) -> None:
    model = Model("ada")
    model.list_rooms([RoomInfo(name, 1, 5, archived=name in archived) for name in "abc"])
    for name in "abc":
        model.read_up_to(name, 0 if name in unread else 5)
    assert model.first_choice() == chosen


def test_room_navigation_wraps_around() -> None:
    model = Model("ada")
    assert model.neighbour(1) is None
    assert model.first_choice() is None
    model.list_rooms([RoomInfo(name, 1, 0, archived=False) for name in "abc"])
    assert model.neighbour(1) == "a"
    model.show("c", [], 1, 0)
    assert model.neighbour(1) == "a"
    assert model.neighbour(-1) == "b"


# The window.


def test_append_rejects_gaps_and_duplicates() -> None:
    model = model_with_room(1, 10)
    model.apply_event(happened("posted", sequence=12, sender="bob"))
    model.append(make_messages(12, 12), 12)
    assert sequences(model)[-1] == 10, "there would be a gap"
    model.append(make_messages(10, 12), 12)
    assert sequences(model)[-1] == 10, "it would be there twice"
    model.append(make_messages(11, 12), 12)
    assert sequences(model) == list(range(1, 13))
    assert not model.misses_newer


def test_prepend_extends_the_window_to_the_first_retained_message() -> None:
    model = model_with_room(3, 10, low=8)
    assert model.has_older
    model.prepend(make_messages(3, 6))
    assert sequences(model)[0] == 8, "there would be a gap"
    model.prepend(make_messages(3, 7))
    assert sequences(model) == list(range(3, 11))
    assert not model.has_older


@pytest.mark.parametrize("at_bottom", [True, False])
def test_full_window_evicts_old_messages_at_the_bottom_and_otherwise_stops_following(
    monkeypatch: pytest.MonkeyPatch, at_bottom: bool
) -> None:
    monkeypatch.setattr(models, "MAX_CACHED", 10)
    model = model_with_room(1, 10)
    model.at_bottom = at_bottom
    model.append(make_messages(11, 13), 13)
    assert model.window is not None
    assert model.window.follows is at_bottom
    assert sequences(model) == list(range(4 if at_bottom else 1, 14))


def test_paging_far_back_evicts_new_messages_and_stops_following(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(models, "MAX_CACHED", 10)
    model = model_with_room(1, 20, low=11)
    model.prepend(make_messages(6, 10))
    assert model.window is not None
    assert sequences(model) == list(range(6, 16))
    assert model.window.follows is False
    model.apply_event(happened("posted", sequence=21, sender="bob"))
    assert not model.misses_newer
    assert model.has_newer
    model.at_bottom = True
    model.append(make_messages(16, 21), 21)
    assert model.window.follows


def test_retention_trims_the_start_of_the_window() -> None:
    model = model_with_room(1, 10)
    model.apply_event(happened("trimmed", first=8))
    assert sequences(model) == [8, 9, 10]
    assert model.has_older is False
    model.apply_event(happened("trimmed", first=11))
    assert sequences(model) == []
    model.apply_event(happened("posted", sequence=11, sender="bob"))
    model.append(make_messages(11, 11), 11)
    assert sequences(model) == [11]


def test_edits_invalidate_only_cached_and_quoted_messages() -> None:
    model = model_with_room(1, 10, low=5)
    assert model.window is not None
    model.append([said(11, reply_to=2), said(12, reply_to=6)], 12)
    assert model.unknown_quotes() == [2]
    model.replace(said(2, "quoted"))
    assert model.unknown_quotes() == []
    for sequence in (1, 2, 6):
        model.apply_event(happened("edited", sequence=sequence))
    assert model.stale == {2, 6}
    model.replace(said(6, "new", edited_at="2026-11-21T10:00:00Z"))
    model.mark_deleted(2)
    assert model.stale == set()
    assert [model.window.message(each) for each in (2, 7)] == [None, said(7)]
    assert model.window.messages[1].text == "new"


@pytest.mark.parametrize(
    ("read", "shown", "looks_on", "marked"),
    [
        (8, (5, 10), True, 10),
        (4, (5, 7), True, 7),
        (3, (5, 10), True, None),
        (8, (5, 10), False, None),
        (10, (5, 10), True, None),
    ],
)
def test_read_marker_covers_only_what_was_shown_with_focus(
    read: int, shown: tuple[int, int], looks_on: bool, marked: int | None
) -> None:
    model = model_with_room(1, 10, read=read)
    model.looking = looks_on
    model.note_shown(*shown)
    assert model.to_mark() == marked


# Outgoing messages.


def test_acknowledged_message_stays_outgoing_until_it_is_in_the_window() -> None:
    model = model_with_room(1, 10)
    outgoing = model.write("hello")
    assert model.next_to_send() is outgoing
    model.mark_sent(outgoing, 11)
    assert model.outgoing_here() == [outgoing]
    assert model.misses_newer is True
    model.append([said(11, "hello", sender="ada")], 11)
    assert model.outgoing_here() == []


def test_messages_are_sent_in_order_and_failed_ones_are_skipped() -> None:
    model = model_with_room(1, 10)
    first, second = model.write("one"), model.write("two", reply_to=3)
    assert first.key == -1
    assert second.key == -2
    first.state = "failed"
    assert model.next_to_send() is second
    assert model.outgoing_of(-1) is first
    first.state = "waiting"
    assert model.next_to_send() is first


@pytest.mark.parametrize(
    ("shown", "settled"),
    [
        (said(11, "hello", sender="ada"), True),
        (said(11, "hello", sender="bob"), False),
        (said(11, "hello!", sender="ada"), False),
        (said(11, "hello", sender="ada", reply_to=3), False),
    ],
)
def test_unknown_outcome_is_resolved_by_matching_sender_text_and_reply(shown: Message, settled: bool) -> None:
    model = model_with_room(1, 10)
    model.write("hello").state = "unknown"
    model.append([shown], 11)
    assert (model.outgoing == []) is settled


def test_each_message_resolves_at_most_one_outgoing_message() -> None:
    model = model_with_room(1, 10)
    unknown, known, again = (model.write("hello") for _ in range(3))
    unknown.state = again.state = "unknown"
    model.mark_sent(known, 11)
    model.append([said(11, "hello", sender="ada")], 11)
    assert model.outgoing == [unknown, again]
    model.append([said(12, "hello", sender="ada")], 12)
    assert model.outgoing == [again]


def test_unknown_edit_is_resolved_when_the_new_text_arrives() -> None:
    model = model_with_room(1, 10)
    model.write("new", edits=4).state = "unknown"
    model.replace(said(4, "other", sender="ada"))
    assert model.outgoing
    model.replace(said(4, "new", sender="ada"))
    assert not model.outgoing


def test_typing_lists_only_other_users_who_are_typing() -> None:
    model = model_with_room(1, 10)
    states = {"ada": "typing", "bob": "typing", "eve": "here"}
    model.people = [
        Beacon("chat/general", name, state, member="n1", age_ms=0, ttl_ms=6000)
        for name, state in states.items()
    ]
    assert model.typing() == ["bob"]


# Layout.


def lines(model: Model, width: int = 60) -> list[str]:
    return [line.plain.rstrip() for block in blocks(model, width) for line in block.lines]


def test_consecutive_messages_of_a_sender_share_a_header() -> None:
    model = Model("ada")
    model.list_rooms([RoomInfo(ROOM, 1, 4, archived=False)])
    model.read_up_to(ROOM, 3)
    model.show(ROOM, [said(1), said(2), said(3, sender="eve", reply_to=1), said(4)], 1, 4)
    shown = lines(model, 30)
    assert shown[0] == "start of general"
    assert [line for line in shown[1:] if line][1:] == [
        "bob  10:01",
        "text 1                       1",
        "text 2                       2",
        "eve  10:03",
        "\u258f bob  text 1",
        "text 3                       3",
        "──────────── new ─────────────",
        "bob  10:04",
        "text 4                       4",
    ]
    assert "Saturday, 21 November 2026" in "".join(lines(model))


def test_edit_redaction_retention_and_delivery_states_are_shown() -> None:
    model = model_with_room(3, 3)
    edited, redacted = said(4, "new", edited_at="2026-11-21T10:00:00Z"), said(5, redacted=True)
    model.append([edited, redacted, said(6, reply_to=1)], 6)
    for state, reason in (("sending", ""), ("failed", "no majority"), ("unknown", "nobody knows")):
        outgoing = model.write("mine")
        outgoing.state, outgoing.reason = state, reason  # type: ignore[assignment]
    shown = "\n".join(lines(model))
    for words in (
        "messages before 3 are no longer kept", "new  (edited)", "message redacted", "\u258f message 1",
        "\u2026 sending", "\u2717 not sent: no majority", "? outcome unknown: nobody knows",
    ):  # fmt: skip
        assert words in shown


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("plain", "plain"),
        ("\x1b[31mred\x1b]0;title\x07", "\ufffd[31mred\ufffd]0;title\ufffd"),
        ("\x9b31m", "\ufffd31m"),
        ("[bold red]x[/] [link=x]y[/link]", "[bold red]x[/] [link=x]y[/link]"),
        ("a\u202eb\u200bc\u2066d", "abcd"),
        ("a\tb\u00a0c\nd\u2028e", "a    b\xa0c\nd\ne"),
        ("\r\b\x7f\x00", "\ufffd" * 4),
        ("日本語 👍 é", "日本語 👍 é"),
    ],
)
def test_untrusted_text_is_sanitized(text: str, shown: str) -> None:
    assert looks.clean(text) == shown
    assert wrapped(Text(looks.clean(text)), 200)[0].plain == shown.split("\n", maxsplit=1)[0]


@pytest.mark.slow
@given(st.text(max_size=300), st.integers(20, 80))
def test_every_line_is_printable_and_fits_the_width(text: str, width: int) -> None:
    model = model_with_room(1, 1)
    model.append([said(2, text or "x", sender=text[:128] or "y", reply_to=1), said(3, reply_to=2)], 3)
    for block in blocks(model, width):
        for line in block.lines:
            assert all(map(is_safe, line.plain))
            assert line.cell_len <= width


@pytest.mark.parametrize(
    ("typed", "sent"),
    [
        ("hi", "hi"),
        ("a\r\nb\rc", "a\nb\nc"),
        ("\n a \n", " a "),
        (" \n\t", ""),
        ("a\x1b[31m\x00\tb", "a[31m\tb"),
    ],
)
def test_sendable_strips_control_characters_and_blank_input(typed: str, sent: str) -> None:
    assert looks.sendable(typed) == sent
