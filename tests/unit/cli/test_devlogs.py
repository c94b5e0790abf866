"""Tests of tailing, following and formatting dev cluster logs."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftos.dev.logs import BLOCK_BYTES, Follower, alarm, last_lines, last_message, readable, tail


@pytest.mark.parametrize("count", [0, 1, 5, 1_000])
def test_last_lines_matches_reading_the_whole_file(tmp_path: Path, count: int) -> None:
    file = tmp_path / "log"
    lines = [f"line {number} " + "x" * (number % 977) for number in range(800)]
    file.write_text("\n".join(lines) + "\n")
    assert file.stat().st_size > 2 * BLOCK_BYTES
    assert last_lines(file, count) == (lines[-count:] if count else [])


def test_missing_log_has_no_lines(tmp_path: Path) -> None:
    assert last_lines(tmp_path / "none", 10) == []
    assert Follower(tmp_path / "none").fresh() == []


def test_follower_returns_complete_lines_once_and_handles_truncation(tmp_path: Path) -> None:
    file = tmp_path / "log"
    file.write_text("before\n")
    follower = Follower(file)
    with file.open("a") as log:
        log.write("one\ntw")
    assert follower.fresh() == ["one"]
    with file.open("a") as log:
        log.write("o\n")
    assert follower.fresh() == ["two"]
    assert follower.fresh() == []
    file.write_text("new\n")
    assert follower.fresh() == ["new"]


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("Traceback: not JSON", "Traceback: not JSON"),
        ("[1]", "[1]"),
        (
            '{"timestamp": "2025-01-02T03:04:05.678Z", "level": "warning", "event": "slow", "lag_ms": 7}',
            "03:04:05 warning  slow  lag_ms=7",
        ),
        ('{"event": "started"}', "info     started"),
    ],
)
def test_json_lines_are_formatted_and_others_are_unchanged(line: str, shown: str) -> None:
    assert readable(line) == shown


def test_only_errors_are_reported_as_alarms() -> None:
    assert alarm('{"level": "error", "event": "disk full", "member": "n1", "free": 0}') == "disk full  free=0"
    assert alarm('{"level": "warning", "event": "x"}') is None
    assert alarm("free text") is None


@pytest.mark.parametrize(
    ("log", "words"),
    [
        ("", "it logged no error"),
        ("first\nthe data directory is in use\n\n", "the data directory is in use"),
        ('{"event": "port 4001 is in use", "level": "error"}\n', "port 4001 is in use"),
    ],
)
def test_exit_reason_is_the_last_log_message(tmp_path: Path, log: str, words: str) -> None:
    file = tmp_path / "log"
    file.write_text(log)
    assert last_message(file) == words


def test_merged_logs_keep_a_traceback_after_its_line(tmp_path: Path) -> None:
    files = {name: tmp_path / name for name in ("n1", "n2", "missing")}
    files["n1"].write_text('{"timestamp": "2"}\nTraceback\n{"timestamp": "4"}\n')
    files["n2"].write_text('{"timestamp": "1"}\n{"timestamp": "3"}\n')
    for count, names in {0: "", 2: "n2 n1", 9: "n2 n1 n1 n2 n1"}.items():
        assert [name for name, _ in tail(files, count, follow=False)] == names.split()
