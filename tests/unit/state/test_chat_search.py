"""Chat search for words, phrases and prefixes, in both indexed and unindexed messages."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing

import pytest

from raftos.errors import InvalidInput
from raftos.levels import LEVEL, LOCAL_INDEX_SINCE
from raftos.state import fulltext, storage
from raftos.state.command import Command, Ok
from raftos.state.domains import chat
from raftos.state.domains.chat import Create, Edit, Redact, Search, texts
from raftos.state.tally import ROW_BYTES
from tests.unit.enabling import enabled
from tests.unit.state.chat_messages import LARGEST_TEXT, code_of, found, post, settle
from tests.unit.state.feeder import Feeder


@pytest.mark.slow
@pytest.mark.parametrize("level", [LOCAL_INDEX_SINCE - 1, LEVEL])
def test_search_finds_words_phrases_and_prefixes_newest_first(
    feeder: Feeder, monkeypatch: pytest.MonkeyPatch, level: int
) -> None:
    """The results depend neither on how much is indexed nor on which index that is."""
    monkeypatch.setattr(texts, "FIRST_BATCH_ROWS", 1)
    enabled(feeder.machine, level)
    feeder.do(Create("r"), Create("s"))
    posts = [
        ("r", "The quick brown fox"),
        ("s", "quick, brown... FÖX!"),
        ("r", "a brown quick fox"),
        ("s", "foxes at http://example.org/quick?a=1"),
        ("r", "nothing of that"),
        ("s", "7 times r 7"),
    ]
    cases = {
        "quick": [("s", 2), ("r", 2), ("s", 1), ("r", 1)],
        "fox quick": [("r", 2), ("s", 1), ("r", 1)],
        '"quick brown"': [("s", 1), ("r", 1)],
        '"brown fox"': [("s", 1), ("r", 1)],
        "fo*": [("s", 2), ("r", 2), ("s", 1), ("r", 1)],
        "föx": [("r", 2), ("s", 1), ("r", 1)],
        "no* of": [("r", 3)],
        '"that" nöth*': [("r", 3)],
        "quick -brown": [("s", 2)],
        "quick -fox* -nothing": [],
        'quick -"quick brown"': [("s", 2), ("r", 2)],
        "FOX": [("r", 2), ("s", 1), ("r", 1)],
        "the": [("r", 1)],
        "example.org": [("s", 2)],
        "7": [("s", 3)],
        "r": [("s", 3)],
        "1": [("s", 2)],
        "AND": [],
        'OR "NOT NEAR(a)"': [],
        "missing": [],
    }
    for indexed in range(len(posts) + 1):
        feeder.do(*(post(text, room) for room, text in posts[indexed : indexed + 1]))
        if indexed in {2, 3}:
            settle(feeder)
    for again in range(2):
        assert {text: found(feeder, text) for text in cases} == cases, again
        assert {text: found(feeder, text, room="s") for text in cases} == {
            text: [each for each in expected if each[0] == "s"] for text, expected in cases.items()
        }
        settle(feeder)


@pytest.mark.parametrize("level", [LOCAL_INDEX_SINCE - 1, LEVEL])
def test_search_reflects_edits_redactions_and_trims(feeder: Feeder, level: int) -> None:
    enabled(feeder.machine, level)
    feeder.do(Create("r", keep_messages=3), *(post(f"word{number} same") for number in range(1, 5)))
    for indexed in (False, True):
        feeder.do(Edit("r", 4, f"edited{indexed} same", "ann"))
        assert found(feeder, f"edited{indexed}") == [("r", 4)]
        assert found(feeder, "word4") == []
        settle(feeder)
    assert found(feeder, "same") == [("r", 4), ("r", 3), ("r", 2)]
    feeder.do(Redact("r", 3, "ann"), post("late"), Redact("r", 5, "ann"))
    settle(feeder)
    assert found(feeder, "same") == [("r", 4)]
    assert found(feeder, "late") == []


@pytest.mark.parametrize(
    "text",
    [
        "",
        "  ",
        '"',
        'word "open phrase',
        "-word",
        '-word -"a phrase"',
        "*",
        "a*",
        "wo*rd",
        "*word",
        "wor**",
        "!?",
        "word -",
        '""',
        'word "..."',
        "a\0b",
        "one two\nthree",
        " ".join(["word"] * 17),
        "ab* cd* ef*",
        "x" * 1_025,
        "é" * 513,
    ],
)
def test_malformed_search_is_rejected_with_a_hint(room: Feeder, text: str) -> None:
    with pytest.raises(InvalidInput) as caught:
        room.ask(Search(text))
    assert ";" in caught.value.message or "at most" in caught.value.message or "*" in caught.value.message


@pytest.mark.parametrize(
    "text",
    [
        "a OR b",
        "NEAR(a b)",
        "text:a",
        "{part}:a",
        "^a",
        "a + b1",
        "(a",
        "a)",
        "a;b",
        "--a b",
        "'a'",
        "part:1",
    ],
)
def test_fts5_operators_are_treated_as_plain_text(room: Feeder, text: str) -> None:
    room.ok(post("unrelated"))
    assert found(room, text.replace("+", "plus")) == []


def test_search_reports_whether_more_results_exist(room: Feeder) -> None:
    room.do(*[post()] * 3)
    settle(room)
    room.do(*[post()] * 2)
    page = room.ask(Search("hello", limit=4))
    assert [each.sequence for each in page.items] == [5, 4, 3, 2]
    assert page.more is True
    page = room.ask(Search("hello", limit=5))
    assert [each.sequence for each in page.items] == [5, 4, 3, 2, 1]
    assert page.more is False


def test_search_returns_newest_matches_of_a_long_tail(room: Feeder) -> None:
    room.do(*(post(f"hello {number}") for number in range(1, 1_001)))
    assert found(room, "hello") == found(room, "hel*") == [("r", at) for at in range(1_000, 900, -1)]
    assert found(room, '"hello 7"') == [("r", 7)]
    settle(room)
    room.do(*(post(f"bye {number}") for number in range(300)))
    assert found(room, "hello")[0] == ("r", 1_000)
    assert found(room, "hello by*") == []
    assert len(found(room, "hell*", room="r")) == 100


def test_scan_of_a_room_reads_no_other_room(room: Feeder) -> None:
    room.do(Create("s"), post(), *[post(room="s")] * 100, post())
    with closing(room.machine.reader()) as reader:
        _, batches = reader.at_once(lambda db: list(texts.read_texts(db, 0, 1_000, room=1)))
    assert [batch.size_bytes for batch in batches] == [2 * (ROW_BYTES + len("hello"))]


def test_messages_are_indexed_in_bounded_steps(room: Feeder) -> None:
    """Each step covers up to 500 messages or 256 KiB, and is rejected unless it starts at the index's end."""
    room.do(*[post()] * 700, *[post(LARGEST_TEXT)] * 6)
    steps = room.due()
    assert steps == [chat.Index(0, 501), chat.Index(501, 705), chat.Index(705, 707)]
    rejected = room.do(steps[1], chat.Index(0, 1))
    assert [code_of(result) for result in rejected] == ["conflict", "conflict"]
    assert room.ok(chat.Index(0, 2**53 - 1)) == {"indexed": 501}
    assert [code_of(result) for result in room.do(steps[0])] == ["conflict"]
    assert [result for result in room.do(*steps[1:]) if not isinstance(result, Ok)] == []
    assert room.due() == []
    assert [code_of(result) for result in room.do(chat.Index(707, 2**53 - 1))] == ["conflict"]
    assert len(found(room, "hello")) == 100


def test_index_segments_do_not_depend_on_batching(
    feeders: Callable[..., Feeder],
) -> None:
    """Otherwise the members' states would differ, which would look like corruption."""
    together, singly = feeders(), feeders()
    entries: list[list[Command]] = [
        [Create("r", keep_messages=90)],
        [post(f"word{number} same") for number in range(100)],
    ]
    entries += [[chat.Index(10 * number, 10 * number + 10)] for number in range(9)]
    entries += [[chat.Trim("r", 2**40)], [Redact("r", 40, "ann")], [Edit("r", 50, "edited", "ann")]]
    payloads = [together.entry(*((together.new_id(), each) for each in entry)) for entry in entries]
    together.apply(*payloads)
    for payload in payloads:
        singly.apply(payload)
    assert together.machine.tallies["chat.indexed"] == 90
    assert together.rows() == singly.rows()


def test_check_detects_an_inconsistent_index(feeders: Callable[..., Feeder]) -> None:
    feeder = feeders()
    feeder.do(Create("r"), post())
    settle(feeder)
    db = sqlite3.connect(feeder.folder / storage.FILE_NAME, isolation_level=None)
    db.execute("UPDATE chat_messages SET text = 'other'")
    with pytest.raises(AssertionError, match="index"):
        feeder.machine.check()
    db.execute("UPDATE chat_messages SET text = 'hello'")
    db.close()


def test_until_takes_rows_up_to_the_size_limit() -> None:
    assert fulltext.until(10, [(1, 99), (2, 1)]) == [(1, 99)]
    assert fulltext.until(10, [(1, 5), (2, 5), (3, 1)]) == [(1, 5), (2, 5)]
    assert fulltext.until(10, []) == []


def test_page_iterates_over_its_results(room: Feeder) -> None:
    room.do(*(chat.Post(room="r", sender="ann", text=text) for text in ("a fox", "a hen", "the fox")))
    assert [each.sequence for each in room.ask(Search("fox"))] == [3, 1]
