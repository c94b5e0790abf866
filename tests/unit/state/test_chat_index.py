"""A member's own search index: it never changes a result, and it keeps no removed word."""

import errno
import os
import random
from contextlib import closing

import pytest

from raftos.errors import BuildingIndex, NotReady
from raftos.levels import LOCAL_INDEX_SINCE
from raftos.state import db_files, reader, search_index
from raftos.state.command import Ok
from raftos.state.domains import chat
from raftos.state.domains.chat import Create, Edit, Redact, Search, indexing, matching, texts
from raftos.state.recovery import recovery_entry
from tests.unit.enabling import enabled
from tests.unit.state.chat_messages import code_of, found, post, settle, update_index
from tests.unit.state.test_replacing import incoming


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    monkeypatch.setattr(indexing, "SEGMENT_BYTES", 1_000)
    monkeypatch.setattr(indexing, "TAIL_BYTES", 150)
    monkeypatch.setattr(texts, "FIRST_BATCH_ROWS", 2)
    monkeypatch.setattr(texts, "MAX_BATCH_ROWS", 5)


@pytest.fixture
def indexed(feeder):
    """A room with a password in its first message, and 40 more messages, all indexed."""
    enabled(feeder.machine)
    feeder.do(Create("r"), post("password swordfish"), *[post()] * 40)
    settle(feeder)
    assert b"wordfish" in stored(feeder)
    return feeder


def stored(feeder):
    return b"".join(file.read_bytes() for file in feeder.folder.glob("search/*"))


def restart(feeder):
    feeder.reopen()
    feeder.machine.search_index.load()


def all_pages(feeder, text, room):
    pages = [feeder.ask(Search(text, room, 3))]
    while pages[-1].more:
        pages.append(feeder.ask(Search(text, room, 3, pages[-1].cursor)))
    return [(each.room, each.sequence) for page in pages for each in page.items]


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 4))])
def test_results_match_a_model_however_far_the_index_lags(feeder, seed):
    source = random.Random(seed)
    words = ["alpha", "beta", "gamma", "größe", "車"]
    enabled(feeder.machine)
    feeder.keep_reader()
    feeder.do(Create("r", keep_messages=25), Create("s"))
    model = {}
    for _ in range(150):
        room = source.choice("rs")
        text = " ".join(source.sample(words, 2))
        target = source.choice(list(model)) if model else None
        draw = source.random()
        if draw < 0.45 or not target:
            for result in feeder.do(*[post(text, room)] * source.randint(1, 6)):
                model[room, result.value["sequence"]] = text
        elif draw < 0.6 and model[target]:
            feeder.ok(Edit(*target, text, "ann"))
            model[target] = text
        elif draw < 0.7:
            feeder.ok(Redact(*target, "ann"))
            model[target] = ""
        elif draw < 0.72:
            feeder.do(chat.Delete("s"), *([chat.Sweep(2)] * source.randint(0, 1)), Create("s"))
            model = {place: each for place, each in model.items() if place[0] != "s"}
        elif draw < 0.8:
            feeder.do(*feeder.due())
            first = feeder.ask(chat.History("r")).first
            model = {place: each for place, each in model.items() if place[0] != "r" or place[1] >= first}
        elif draw < 0.83:
            restart(feeder)
        else:
            update_index(feeder)
        word = source.choice(words)
        within = source.choice([None, room])
        expected = [place for place, each in model.items() if word in each and within in {None, place[0]}]
        assert all_pages(feeder, word, within) == expected[::-1]
    assert feeder.machine.search_index.segments


@pytest.mark.parametrize(
    "removal",
    [
        Redact("r", 1, "ann"),
        Edit("r", 1, "nothing", "ann"),
        chat.SetRetention("r", keep_messages=40),
        chat.Delete("r"),
    ],
)
@pytest.mark.parametrize("is_restarted", [False, True])
def test_removal_leaves_no_word(indexed, removal, is_restarted):
    indexed.ok(removal)
    if is_restarted:
        restart(indexed)
    settle(indexed)
    assert b"wordfish" not in stored(indexed)


def test_full_disk_keeps_no_removed_word(indexed, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(search_index.Staging, "write", fail)
    indexed.ok(Edit("r", 1, "password unknown", "ann"))
    with pytest.raises(OSError, match="full"):
        update_index(indexed)
    assert b"wordfish" not in stored(indexed)
    assert found(indexed, "password") == [("r", 1)]


def test_search_of_an_indexed_chat_scans_nothing_also_after_a_restart(indexed, monkeypatch):
    monkeypatch.setattr(reader.Reader, "_scan_s", -1)
    restart(indexed)
    assert found(indexed, "swordfish") == [("r", 1)]


def test_search_that_cannot_finish_says_why_and_requests_the_index(feeder, monkeypatch):
    monkeypatch.setattr(reader.Reader, "_scan_s", -1)
    enabled(feeder.machine)
    feeder.do(Create("r"), *[post()] * 40)
    requests = []
    feeder.machine.search_index.request = lambda: requests.append(True)
    with pytest.raises(BuildingIndex):
        found(feeder, "hello")
    assert requests
    feeder.machine.search_index.obstacle = "its disk is nearly full"
    with pytest.raises(NotReady, match="nearly full"):
        found(feeder, "hello")


def test_only_a_long_scan_requests_the_index(feeder, monkeypatch):
    monkeypatch.setattr(matching, "NEEDS_INDEX_BYTES", 1_000)
    enabled(feeder.machine)
    feeder.do(Create("r"), Create("s"), post(room="s"), *[post()] * 40)
    requests = []
    feeder.machine.search_index.request = lambda: requests.append(True)
    assert found(feeder, "hello", "s") == [("s", 1)]
    assert not requests
    assert found(feeder, "absent") == []
    assert requests


@pytest.mark.parametrize("damage", ["deleted", "emptied", "changed", "changed silently"])
def test_damaged_index_gives_whole_results_and_is_rebuilt(indexed, damage):
    for file in indexed.folder.glob("search/*"):
        times = file.stat()
        if damage == "deleted":
            file.unlink()
        else:
            file.write_bytes(b"" if damage == "emptied" else file.read_bytes().replace(b"dfish", b"dfisk"))
            later_ns = 0 if damage == "changed silently" else 1
            os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns + later_ns))
    if damage == "changed silently":
        indexed.machine.search_index.load()
    assert found(indexed, "swordfish") == [("r", 1)]
    settle(indexed)
    assert b"wordfish" in stored(indexed)


def test_index_follows_an_installed_snapshot(indexed, feeders):
    source = feeders()
    enabled(source.machine)
    source.do(Create("r"), post("password swordfish"), *[post()] * 40)
    source.do(Edit("r", 1, "password marmalade", "ann"), post("marmalade"))
    indexed.machine.replace(incoming(source, indexed))
    assert found(indexed, "swordfish") == []
    assert found(indexed, "marmalade") == [("r", 42), ("r", 1)]
    settle(indexed)
    assert b"wordfish" not in stored(indexed)


def test_index_of_a_lost_history_is_not_used(indexed, feeders):
    other = feeders()
    enabled(other.machine)
    other.do(Create("r"), post("password marmalade"))
    (indexed.folder / "search").rename(other.folder / "search")
    restart(other)
    assert found(other, "marmalade") == [("r", 1)]
    other.apply(recovery_entry(other.now_ms))
    assert found(other, "marmalade") == [("r", 1)]
    settle(other)
    assert b"wordfish" not in stored(other)


def test_small_segments_are_merged(indexed):
    for _ in range(60):
        indexed.ok(post())
        settle(indexed)
    assert len(indexed.machine.search_index.segments) < 15
    assert len(list(indexed.folder.glob("search/*"))) == len(indexed.machine.search_index.segments)
    assert len(found(indexed, "hello")) == 100


def test_upgrade_overwrites_the_index_in_the_state(feeder):
    enabled(feeder.machine, LOCAL_INDEX_SINCE - 1)
    feeder.do(Create("r"), *(post(f"SWORDFISH {number}" * 50) for number in range(200)))
    steps = feeder.due()
    settle(feeder)

    def in_file():
        feeder.reopen()
        return b"wordfish" in db_files.current_file(feeder.folder).read_bytes()

    assert in_file()
    enabled(feeder.machine)
    assert not in_file()
    assert len(found(feeder, "swordfish")) == 100
    assert isinstance(feeder.do(post())[0], Ok)
    assert feeder.due() == []
    assert code_of(feeder.do(steps[0])[0]) == "conflict"


def test_erase_deletes_only_the_outdated_segments(indexed):
    index = indexed.machine.search_index
    count = len(index.segments)
    indexed.ok(Redact("r", 1, "ann"))
    with closing(indexed.machine.reader()) as state:
        indexing.Indexer(index, state).erase()
    assert len(index.segments) == count - 1
    assert b"wordfish" not in stored(indexed)


def test_long_messages_among_short_ones_are_read_in_small_batches(feeder, monkeypatch):
    """Decoding a batch holds the GIL, and a scan checks its time only between batches."""
    monkeypatch.setattr(texts, "MAX_BATCH_ROWS", 500)
    enabled(feeder.machine)
    feeder.do(Create("r"), *[post("ä" * 30_000)] * 60)
    feeder.do(*[post()] * 200)
    with closing(feeder.machine.reader()) as state:
        _, batches = state.at_once(lambda db: list(texts.read_texts(db, 0, 1_000)))
    assert max(each.size_bytes for each in batches) < 2**20
    revisions = [revision for each in batches for revision, _, _ in each.rows]
    assert len(revisions) == len(set(revisions)) == 260
