"""Eviction and paged reads of a node's task output."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftos.agent import output_store
from raftos.agent.output import STDOUT, Writer
from raftos.agent.output_names import OutputNames
from raftos.agent.output_store import OutputStore
from raftos.errors import NotFound


def write_output(folder: Path, run: str, length: int) -> None:
    writer = Writer(folder / run)
    writer.write(STDOUT, b"x" * length, 1_000)
    writer.close()


def test_oldest_output_is_evicted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Eviction happens above the size limit and on a nearly full disk, but spares the newest output."""
    monkeypatch.setattr(output_store, "MAX_BYTES", 2_500)
    monkeypatch.setattr(output_store, "MIN_BYTES", 1_500)
    spare = 10**9
    store = OutputStore(tmp_path, spare_bytes=lambda _: spare)
    for run in ("1-1", "2-1", "3-1"):
        write_output(tmp_path, run, 1_000)
        store.ended(run)
    with pytest.raises(NotFound, match="deleted to free space"):
        store.page("1-1", 0, 100)
    assert store.page("2-1", 0, 100)[1] == 1_000
    spare = -5_000
    store = OutputStore(tmp_path, spare_bytes=lambda _: spare)
    store.scan()
    with pytest.raises(NotFound):
        store.page("2-1", 0, 100)
    assert store.page("3-1", 0, 100)[1] == 1_000


def test_startup_scan_does_not_evict_output_of_running_commands(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even on a full disk, because the command is still writing to those files."""
    monkeypatch.setattr(output_store, "MIN_BYTES", 0)
    for run in ("1-1", "2-1"):
        write_output(tmp_path, run, 1_000)
    store = OutputStore(tmp_path, spare_bytes=lambda _: -5_000)
    store.scan(lambda run: run == "1-1")
    assert store.page("1-1", 0, 100)[1] == 1_000
    with pytest.raises(NotFound):
        store.page("2-1", 0, 100)


def test_number_of_stored_outputs_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each output uses two inodes, which the daemon needs too."""
    monkeypatch.setattr(output_store, "MAX_RUNS", 3)
    store = OutputStore(tmp_path, spare_bytes=lambda _: 10**9)
    for number in range(10):
        write_output(tmp_path, f"{number}-1", 10)
        store.ended(f"{number}-1")
    assert sorted(folder.name for folder in tmp_path.iterdir()) == ["7-1", "8-1", "9-1"]
    store = OutputStore(tmp_path, spare_bytes=lambda _: 10**9)
    monkeypatch.setattr(output_store, "MAX_RUNS", 2)
    store.scan()
    assert store.page("8-1", 0, 100)[1] == 10
    assert not (tmp_path / "7-1").exists()


def test_each_page_continues_from_the_previous_one(tmp_path: Path) -> None:
    """A page whose response was lost can be requested again."""
    writer, store = Writer(tmp_path / "1-1"), OutputStore(tmp_path)
    assert store.page("1-1", 0, 1) == ([], 0)
    for word in (b"one", b"two", b"three"):
        writer.write(STDOUT, word, 1_000)
    pages = [store.page("1-1", after, 1) for after in (0, 3, 3, 6, 11)]
    assert [([piece.data for piece in pieces], end) for pieces, end in pages] == [
        ([b"one"], 3), ([b"two"], 6), ([b"two"], 6), ([b"three"], 11), ([], 11),
    ]  # fmt: skip
    assert store.tail("1-1", 1) == 0
    writer.close()


def test_output_that_is_about_to_be_written_is_not_reported_as_deleted(tmp_path):
    store = OutputStore(tmp_path)
    store.scan()
    (tmp_path / "1-1").mkdir()
    assert store.page("1-1", 0, 100) == ([], 0)


def test_startup_scan_removes_only_old_empty_directories(tmp_path: Path) -> None:
    write_output(tmp_path, "old", 10)
    (tmp_path / "old-empty").mkdir()
    (tmp_path / "new-empty").mkdir()
    for run in ("old", "old-empty"):
        os.utime(tmp_path / run, (0, 0))
    OutputStore(tmp_path).scan()
    assert {each.name for each in tmp_path.iterdir()} == {"old", "new-empty"}


def test_evicted_and_missing_output_have_nothing_to_read(tmp_path, monkeypatch):
    monkeypatch.setattr(output_store, "MIN_BYTES", 1_500)
    store = OutputStore(tmp_path, spare_bytes=lambda _: -5_000)
    runs = ("1-1", "2-1", "3-1")
    for run in runs[:2]:
        write_output(tmp_path, run, 1_000)
    for run in runs:
        store.ended(run)
    assert [store.has_more(run, 0) for run in runs] == [False, True, False]
    assert [store.tail(run, 0) for run in runs] == [0, 1_000, 0]


def test_damaged_record_of_clusters_lets_no_cluster_overwrite_earlier_output(tmp_path):
    (tmp_path / "clusters.json").write_bytes(bytes(20))
    names = OutputNames(tmp_path / "clusters.json")
    names.switch_to("restored")
    assert names.of("1-1") != "1-1"
