"""Tests of `raftos chat` output on terminals and in pipes, and of its client-side validation."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest
from rich.cells import cell_len

from raftos.state.domains.chat import Message
from raftos_cli.chat import commands as chat
from tests.unit.cli.conftest import Raftos

TODAY = datetime.now(UTC).replace(hour=12, minute=3, second=4, microsecond=5_000)


@pytest.fixture(autouse=True)
def utc(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set the local time zone to UTC."""
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


def sent_at(moment: datetime = TODAY) -> str:
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


@pytest.mark.parametrize(
    ("message", "line"),
    [
        (Message(12, "ann", "hello", sent_at()), "#12 12:03 ann: hello"),
        (Message(3, "bob", "yes", sent_at(), 2), "#3 12:03 bob (to #2): yes"),
        (Message(1, "ann", "hello", sent_at(), None, sent_at()), "#1 12:03 ann: hello (edited)"),
        (Message(1, "ann", "", sent_at(), None, sent_at(), redacted=True), "#1 12:03 ann: (redacted)"),
        (Message(1, "a", "one\ntwo\n\nthree", sent_at()), "#1 12:03 a: one\n    two\n    \n    three"),
    ],
)
def test_message_format(message: Message, line: str) -> None:
    """Continuation lines are indented, so that they cannot be mistaken for another message."""
    assert chat.line_of(message) == line


def test_message_from_another_day_shows_its_date() -> None:
    yesterday = TODAY - timedelta(days=1)
    assert chat.line_of(Message(1, "ann", "hello", sent_at(yesterday))).startswith(
        f"#1 {yesterday:%Y-%m-%d} 12:03 ann"
    )


@pytest.mark.parametrize(
    "evil", ["\x1b[31m", "\x9b31m", "\x1b]0;title\x07", "\r#1 12:03 bob: ", "\u202e", "\b\b"]
)
def test_control_characters_in_names_and_texts_are_replaced(evil: str) -> None:
    line = chat.line_of(Message(1, f"ann{evil}", f"hello{evil}\nworld{evil}", sent_at()))
    assert all(part.isprintable() for part in line.split("\n"))
    assert "\ufffd" in line


@pytest.mark.parametrize(
    "text", ["word " * 100, "x" * 500, "  two  spaces  kept  " * 20, "wörter über " * 30]
)
@pytest.mark.parametrize("columns", [40, 80])
def test_long_lines_are_wrapped_losslessly_and_only_on_a_terminal(
    monkeypatch: pytest.MonkeyPatch, text: str, columns: int
) -> None:
    line = chat.line_of(Message(1, "ann", text, sent_at(), login="ann"))
    assert "\n" not in line
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", str(columns))
    pieces = chat.line_of(Message(1, "ann", text, sent_at(), login="ann")).split("\n")
    assert max(map(cell_len, pieces)) <= columns
    assert "".join([pieces[0], *(piece.removeprefix("    ") for piece in pieces[1:])]) == line


@pytest.mark.parametrize(
    ("written", "time_ms"),
    [
        ("2026-11-21", 1_795_219_200_000),
        ("2026-11-21T14:03", 1_795_269_780_000),
        ("2026-11-21T14:03:00.500+02:00", 1_795_262_580_500),
        ("1970-01-01T00:00:00-01:00", 3_600_000),
        ("1969-12-31", 0),
    ],
)
def test_time_is_parsed_as_local_unless_it_has_an_offset(written: str, time_ms: int) -> None:
    assert chat.Moment().convert(written, None, None) == time_ms


@pytest.mark.parametrize(
    "arguments",
    [
        ["history", "r", "--from", "yesterday"],
        ["history", "r", "--last", "0"],
        ["history", "r", "--since", "-1"],
        ["follow", "r", "--since", "x"],
        ["send", "r"],
        ["send", "r", os.fsdecode(b"\xff")],
        ["edit", "r", "0", "text"],
        ["redact", "r", "first"],
        ["search", "word", "--limit", "101"],
        ["create", "r", "--keep", "0"],
        ["create", "r", "--keep-messages", "0"],
    ],
)
def test_invalid_arguments_are_usage_errors(raftos: Raftos, dead_context: str, arguments: list[str]) -> None:
    refused = raftos("chat", *arguments)
    assert refused.exit_code == 2
    assert refused.stdout == ""


@pytest.mark.parametrize("content", [b"\xff\xfe", b"", b"\x1b[31m", b"x" * 65_537])
def test_text_from_stdin_is_validated_before_sending(
    raftos: Raftos, dead_context: str, content: bytes
) -> None:
    refused = raftos("chat", "send", "r", "-", stdin=content)
    assert refused.exit_code == 2
    assert refused.stdout == ""


@pytest.mark.parametrize(
    "arguments",
    [["rooms"], ["send", "r", "text"], ["history", "r"], ["follow", "r"], ["search", "word"], ["read", "r"]],
)
def test_unreachable_cluster_exits_5_with_empty_stdout(
    raftos: Raftos, dead_context: str, arguments: list[str]
) -> None:
    ended = raftos("chat", *arguments, "--timeout", "0.3", "-o", "json")
    assert ended.exit_code == 5
    assert ended.stdout == ""


@pytest.mark.parametrize(
    ("login", "shown"), [("ann", "ann"), ("bob", "ann (via bob)"), (None, "ann (unverified)")]
)
def test_terminal_shows_the_verified_login(monkeypatch, login, shown):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert chat.line_of(Message(1, "ann", "hi", sent_at(), login=login)).endswith(f" {shown}: hi")
