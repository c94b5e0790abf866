"""Chat search in every script, before, during and after the move to the level 5 index."""

import hashlib
import random
import sys
import unicodedata

import pytest

from raftos.levels import LOCAL_INDEX_SINCE
from raftos.state import fulltext, unicode14
from raftos.state.domains.chat import Create, Edit, Redact, Search
from raftos.state.search_terms import index_text
from tests.unit.enabling import enabled
from tests.unit.state.chat_messages import found, post, settle
from tests.unit.state.chat_search_cases import CASES


@pytest.fixture
def latest(feeder):
    enabled(feeder.machine)
    feeder.ok(Create("r"))
    return feeder


@pytest.mark.slow
@pytest.mark.parametrize(("text", "hits", "misses"), CASES)
def test_word_is_found_before_and_after_indexing(latest, text, hits, misses):
    latest.ok(post(text))
    for _ in ("unindexed", "indexed"):
        assert [query for query in (*hits, *misses) if found(latest, query)] == hits
        settle(latest)


def test_characters_newer_than_the_table_are_searchable():
    assert index_text("\U00031350\U00031351 \U0001e4d0\U0001e4d1").split() == [
        "\U00031350",
        "\U00031351",
        "u1e4d0u1e4d1",
    ]


def test_old_messages_stay_searchable_while_they_are_indexed_again(feeder, monkeypatch):
    monkeypatch.setattr(fulltext.FoldedText, "_step_texts", 2)
    feeder.do(Create("r"), *(post(f"common 车站开会 word{number}") for number in range(1, 8)))
    settle(feeder)
    enabled(feeder.machine, LOCAL_INDEX_SINCE - 1)
    feeder.do(post("common new"), Redact("r", 6, "ann"), Edit("r", 7, "common 开会 edited", "ann"))
    while steps := feeder.due():
        assert [at for _, at in found(feeder, "common")] == [8, 7, 5, 4, 3, 2, 1]
        assert found(feeder, "edited") == [("r", 7)]
        feeder.ok(steps[0])
        feeder.machine.check()
    assert [at for _, at in found(feeder, "开会")] == [7, 5, 4, 3, 2, 1]
    assert feeder.machine.tallies["chat.indexed"] == 0


def test_both_older_indexes_are_emptied_once_the_newest_has_caught_up(feeder, monkeypatch):
    monkeypatch.setattr(fulltext.FoldedText, "_step_texts", 2)
    feeder.do(Create("r"), *[post("common کلید 开会吧")] * 7)
    settle(feeder)
    enabled(feeder.machine, 5)
    feeder.do(*feeder.due()[:2])
    enabled(feeder.machine, LOCAL_INDEX_SINCE - 1)
    feeder.ok(Redact("r", 3, "ann"))
    while steps := feeder.due():
        assert [at for _, at in found(feeder, "کلید")] == [7, 6, 5, 4, 2, 1]
        assert [at for _, at in found(feeder, "开会")][-3:] == [4, 2, 1]
        feeder.ok(steps[0])
        feeder.machine.check()
    assert len(found(feeder, "كليد")) == 6
    assert feeder.machine.tallies["chat.indexed"] == feeder.machine.tallies["chat.terms"] == 0


@pytest.mark.parametrize("query", ["alert", "ale*", "警"])
@pytest.mark.parametrize("room", [None, "r"])
def test_cursor_reaches_every_match(latest, query, room):
    latest.do(*[post("alert 警报"), post("other")] * 100)
    settle(latest)
    latest.do(*[post("alert 警报"), post("other")] * 50)
    pages = [latest.ask(Search(query, room, 40))]
    while pages[-1].more:
        pages.append(latest.ask(Search(query, room, 40, pages[-1].cursor)))
    assert [each.sequence for page in pages for each in page.items] == list(range(299, 0, -2))


@pytest.mark.skipif(unicodedata.unidata_version != "14.0.0", reason="needs Python 3.11's Unicode version")
def test_table_matches_unicode_14():
    for code_point in range(0, sys.maxunicode + 1, 7):
        category = unicodedata.category(chr(code_point))
        expected = "u" if category == "Cn" else "w" if category[0] in "LMN" or category == "Co" else "s"
        assert unicode14.kind_of(code_point) == expected


@pytest.mark.slow
def test_terms_are_the_same_on_every_python():
    """The digest is part of the storage format. Each character is tested alone and beside random others."""
    characters = [
        chr(each) for each in (*range(0x20, 0xD800), *range(0xF900, 0x20100), *range(0x2F800, 0x34000))
    ]
    source = random.Random(1)  # Only `random()` itself is stable across versions.
    mixed = sorted(characters, key=lambda _: source.random())
    text = index_text(" ".join(characters) + "".join(characters) + "".join(mixed))
    assert hashlib.sha256(" ".join(text.split()).encode()).hexdigest()[:16] == "c355f9f00355c7d2"
