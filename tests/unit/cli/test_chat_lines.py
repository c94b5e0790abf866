"""`chat send --lines` posts waiting lines together and in order, and waits for no further line."""

import os
from concurrent.futures import ThreadPoolExecutor
from queue import Queue

import pytest

from raftos import Client
from raftos.errors import Conflict
from raftos_cli.chat.waiting_lines import for_waiting_lines

pytestmark = pytest.mark.usefixtures("cluster")


def texts():
    with Client() as client:
        return [each.text for each in client.chat.history("log")]


@pytest.mark.parametrize(("count", "width"), [(600, 1), (12, 60_000)])
def test_lines_keep_their_order_across_commands(raftos, count, width):
    lines = [f"{number:0{width}}" for number in range(count)]
    raftos("chat", "create", "log")
    done = raftos("chat", "send", "log", "-", "--lines", stdin="\r\n\r\n".join(lines).encode())
    assert done.stdout.splitlines() == [f"log #{number + 1}" for number in range(count)]
    assert texts() == lines


@pytest.mark.parametrize("bad", [b"\x1b[2J", b"\xff", b"x" * 70_000], ids=["control", "bytes", "long"])
def test_lines_before_a_bad_one_are_sent(raftos, bad):
    raftos("chat", "create", "log")
    done = raftos("chat", "send", "log", "-", "--lines", stdin=b"a\n\nb\n%b\nc\n" % bad)
    assert done.exit_code == 2
    assert "line 4" in done.stderr
    assert texts() == ["a", "b"]


def test_colour_codes_are_removed_from_lines(raftos):
    raftos("chat", "create", "log")
    coloured = b"\x1b[01;31m\x1b[KFAILED\x1b[m\x1b[K a\n\x1b(B\x1b[0m\nb\n"
    assert raftos("chat", "send", "log", "-", "--lines", stdin=coloured).exit_code == 0
    assert texts() == ["FAILED a", "b"]


def test_group_is_handed_over_before_the_next_read():
    groups = Queue()
    read_end, write_end = os.pipe()
    with (
        os.fdopen(read_end, "rb") as source,
        ThreadPoolExecutor(1) as pool,
        os.fdopen(write_end, "wb", 0) as sink,
    ):
        pool.submit(for_waiting_lines, source, 100, groups.put)
        sink.write(b"a\nb\nc")
        assert groups.get(timeout=30) == ["a", "b"]
        sink.write(b"d\n")
        assert groups.get(timeout=30) == ["cd"]


def test_followers_and_search_see_each_message_and_an_archived_room_none():
    with Client() as client:
        client.chat.create("log")
        with client.chat.follow("log", since=0) as messages:
            assert client.chat.send_many("log", ["one", "two", "three"]) == [1, 2, 3]
            assert [next(messages).text for _ in range(3)] == ["one", "two", "three"]
        assert [each.sequence for each in client.chat.search("two")] == [2]
        client.chat.archive("log")
        with pytest.raises(Conflict):
            client.chat.send_many("log", ["four", "five"])
    assert len(texts()) == 3
