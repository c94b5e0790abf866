"""The parser of server-sent events: the standard's examples, and arbitrary fragmentation."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftos.client.http.sse import MAX_BLOCK_BYTES, Message, MessageParser

# The examples of WHATWG HTML, 9.2.6, and its rules one by one.
CASES: dict[str, tuple[bytes, list[Message]]] = {
    "several data lines are one message": (
        b"data: YHOO\ndata: +2\ndata: 10\n\n",
        [Message("message", b"YHOO\n+2\n10")],
    ),
    "comments are ignored, a field without a value is empty": (
        b": test stream\n\ndata: first event\nid: 1\n\ndata:second event\nid\n\ndata:  third event\n\n",
        [
            Message("message", b"first event", "1"),
            Message("message", b"second event", ""),
            Message("message", b" third event"),
        ],
    ),
    "data may be empty, but not absent": (
        b"data\n\ndata\ndata\n\ndata:",
        [Message("message", b""), Message("message", b"\n")],
    ),
    "a block without data is no message, and leaves nothing behind": (
        b"event: gone\nid: 7\n\ndata: here\n\n",
        [Message("message", b"here")],
    ),
    "the last name and the last id of a block count": (
        b"event: a\nevent: b\nid: 1\nid: 2\ndata: x\n\n",
        [Message("b", b"x", "2")],
    ),
    "an id with NUL is no id": (b"id: 1\0\ndata: x\n\n", [Message("message", b"x")]),
    "lines end in CR, LF or both": (
        b"data: a\rdata: b\r\ndata: c\n\r\n",
        [Message("message", b"a\nb\nc")],
    ),
    "no other character ends a line": (
        b"data: a\x0bb\x0cc\x85d\xe2\x80\xa8e\n\n",
        [Message("message", b"a\x0bb\x0cc\x85d\xe2\x80\xa8e")],
    ),
    "a byte order mark in front is not data": (
        b"\xef\xbb\xbfdata: x\n\n\xef\xbb\xbfdata: y\n\n",
        [Message("message", b"x")],
    ),
    "colons after the first are data": (b'data: {"a": 1}\n\n', [Message("message", b'{"a": 1}')]),
    "names of fields are exact": (b"Data: x\n data: x\ndata : x\nretry: 5\n\n", []),
    "an unfinished block is no message": (b"data: x\n\ndata: y\n", [Message("message", b"x")]),
    "an empty stream has no messages": (b"", []),
}


def parse(*pieces: bytes) -> list[Message]:
    parser = MessageParser()
    return [message for piece in pieces for message in parser.feed(piece)]


@pytest.mark.parametrize("case", CASES)
def test_examples_of_the_standard_are_parsed(case: str) -> None:
    stream, messages = CASES[case]
    assert parse(stream) == messages


@pytest.mark.parametrize("case", CASES)
def test_byte_by_byte_input_gives_the_same_messages(case: str) -> None:
    stream, messages = CASES[case]
    assert parse(*(stream[at : at + 1] for at in range(len(stream)))) == messages


FIELDS = [b"data", b"event", b"id", b"data: ", b":"]
ENDS = [b"\n", b"\r", b"\r\n", b"\n\n"]
WORDS = st.sampled_from([*FIELDS, *ENDS, b" ", b"x", b"\0", b"\xef\xbb\xbf", b"\xc3\xa4"])
STREAMS = st.one_of(st.lists(WORDS, max_size=60).map(b"".join), st.binary(max_size=60))


@given(stream=STREAMS, cuts=st.lists(st.integers(0, 200), max_size=20))
def test_any_fragmentation_gives_the_same_messages(stream: bytes, cuts: list[int]) -> None:
    places = [0, *sorted(min(cut, len(stream)) for cut in cuts), len(stream)]
    pieces = [stream[start:end] for start, end in itertools.pairwise(places)]
    assert parse(*pieces) == parse(stream)


def reference(stream: bytes) -> list[tuple[str, str]]:
    """A literal, line-by-line implementation of the standard's algorithm."""
    text = stream.decode("utf-8", "replace").removeprefix("\ufeff")
    lines = text.replace("\r\n", "\n").replace("\r", "\n").split("\n")[:-1]
    found: list[tuple[str, str]] = []
    name = data = ""
    for line in lines:
        field, colon, value = line.partition(":")
        if line == "":
            if data:
                found.append((name or "message", data[:-1]))
            name = data = ""
        elif colon and field == "":
            continue
        elif field == "event":
            name = value.removeprefix(" ")
        elif field == "data":
            data += value.removeprefix(" ") + "\n"
    return found


@given(stream=STREAMS)
def test_parser_matches_the_reference_algorithm(stream: bytes) -> None:
    found = [(message.event, message.data.decode("utf-8", "replace")) for message in parse(stream)]
    assert found == reference(stream)


@pytest.mark.slow
@pytest.mark.parametrize("endless", [b"x" * 65536, b"data: x\n" * 8192])
def test_oversized_message_is_rejected(endless: bytes) -> None:
    with pytest.raises(ValueError, match="more than"):
        parse(*[endless] * (MAX_BLOCK_BYTES // len(endless) * 2))
