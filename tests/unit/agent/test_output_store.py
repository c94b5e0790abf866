"""Claims about all output of a machine together: the oldest makes room, and says so."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftos.agent import output_store
from raftos.agent.output import STDOUT, Writer
from raftos.agent.output_store import OutputStore
from raftos.errors import NotFound


def printed(folder: Path, run: str, length: int) -> None:
    writer = Writer(folder / run)
    writer.write(STDOUT, b"x" * length, 1_000)
    writer.close()


def test_the_oldest_output_makes_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Above the limit, and on a disk that is nearly full; the newest stays."""
    monkeypatch.setattr(output_store, "MOST_BYTES", 2_500)
    monkeypatch.setattr(output_store, "LEAST_BYTES", 1_500)
    spare = 10**9
    made = OutputStore(tmp_path, spare_bytes=lambda _: spare)
    for run in ("1-1", "2-1", "3-1"):
        printed(tmp_path, run, 1_000)
        made.ended(run)
    with pytest.raises(NotFound, match="deleted to free space"):
        made.page("1-1", 0, 100)
    assert made.page("2-1", 0, 100)[1] == 1_000
    spare = -5_000
    made = OutputStore(tmp_path, spare_bytes=lambda _: spare)
    made.find()
    with pytest.raises(NotFound):
        made.page("2-1", 0, 100)
    assert made.page("3-1", 0, 100)[1] == 1_000


def test_a_daemon_that_comes_back_leaves_the_output_of_what_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a full disk too: its command goes on to write there, and would write into nothing."""
    monkeypatch.setattr(output_store, "LEAST_BYTES", 0)
    for run in ("1-1", "2-1"):
        printed(tmp_path, run, 1_000)
    made = OutputStore(tmp_path, spare_bytes=lambda _: -5_000)
    made.find(lambda run: run == "1-1")
    assert made.page("1-1", 0, 100)[1] == 1_000
    with pytest.raises(NotFound):
        made.page("2-1", 0, 100)


def test_short_outputs_make_room_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each takes a folder and a file, and a disk has only so many, the daemon's own among them."""
    monkeypatch.setattr(output_store, "MOST_KEPT", 3)
    made = OutputStore(tmp_path, spare_bytes=lambda _: 10**9)
    for number in range(10):
        printed(tmp_path, f"{number}-1", 10)
        made.ended(f"{number}-1")
    assert sorted(folder.name for folder in tmp_path.iterdir()) == ["7-1", "8-1", "9-1"]
    made = OutputStore(tmp_path, spare_bytes=lambda _: 10**9)
    monkeypatch.setattr(output_store, "MOST_KEPT", 2)
    made.find()
    assert made.page("8-1", 0, 100)[1] == 10
    assert not (tmp_path / "7-1").exists()


def test_pages_follow_each_other(tmp_path: Path) -> None:
    """Each goes on where the one before ended; one that was lost may be asked for again."""
    writer, made = Writer(tmp_path / "1-1"), OutputStore(tmp_path)
    assert made.page("1-1", 0, 1) == ([], 0)
    for word in (b"one", b"two", b"three"):
        writer.write(STDOUT, word, 1_000)
    pages = [made.page("1-1", after, 1) for after in (0, 3, 3, 6, 11)]
    assert [([piece.data for piece in pieces], end) for pieces, end in pages] == [
        ([b"one"], 3), ([b"two"], 6), ([b"two"], 6), ([b"three"], 11), ([], 11),
    ]  # fmt: skip
    assert made.tail("1-1", 1) == 0
    writer.close()
