"""Stored command output: segments, gaps, and reading while it is written."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftos.agent.output import GAP, RETRY_MS, STDERR, STDOUT, Reader, Writer, segments, tail
from tests.unit.filling import full_disk

MIB = 1024 * 1024


def text(folder: Path, position: int = 0) -> bytes:
    reader = Reader(folder, position)
    pieces = reader.read(100 * MIB)
    return b"".join(piece.data for piece in pieces)


def test_pieces_are_read_back_with_time_and_stream(tmp_path: Path) -> None:
    """A reader also finds pieces that are written after it reached the end."""
    writer, reader = Writer(tmp_path / "run"), Reader(tmp_path / "run")
    with pytest.raises(FileNotFoundError):
        reader.read()
    writer.write(STDOUT, b"one", 1_000)
    assert reader.read() == [(0, 1_000, STDOUT, b"one", 0)]
    assert reader.read() == []
    writer.write(STDERR, b"two", 900)
    assert reader.read() == [(3, 900, STDERR, b"two", 0)]
    writer.close()


def test_long_output_keeps_its_first_mib_and_its_last_fifteen(tmp_path: Path) -> None:
    """A gap between the head and the tail gives the number of missing bytes."""
    writer = Writer(tmp_path / "run")
    for number in range(50 * 16):
        writer.write(STDOUT, b"%07d\n" % number * 8192, 1_000)
    writer.close()
    reader = Reader(tmp_path / "run")
    pieces = reader.read(100 * MIB)
    [gap] = [piece for piece in pieces if piece.stream == GAP]
    assert gap.position >= MIB
    assert 15 * MIB <= 50 * MIB - gap.end <= 17 * MIB
    assert gap.missing_bytes == 50 * MIB - sum(len(piece.data) for piece in pieces)
    assert text(tmp_path / "run", gap.end + 3)[:5] == pieces[pieces.index(gap) + 1].data[3:8]


def test_failed_writes_become_a_gap(tmp_path: Path) -> None:
    """Later pieces still have their true positions."""
    (tmp_path / "run").write_bytes(b"")  # A file where the folder should be: every write fails.
    writer = Writer(tmp_path / "run")
    writer.write(STDOUT, b"lost", 1_000)
    (tmp_path / "run").unlink()
    writer.write(STDOUT, b"lost", 1_500)
    writer.write(STDOUT, b"kept", 2_000)
    writer.close()
    reader = Reader(tmp_path / "run")
    assert reader.read() == [(0, 0, GAP, b"", 8), (8, 2_000, STDOUT, b"kept", 0)]


@given(pieces=st.lists(st.text("a\n", min_size=1, max_size=5), min_size=1), lines=st.integers(0, 9))
def test_tail_returns_the_last_lines(
    tmp_path_factory: pytest.TempPathFactory, pieces: list[str], lines: int
) -> None:
    """The result does not depend on piece and segment boundaries."""
    folder = tmp_path_factory.mktemp("tail") / "run"
    writer = Writer(folder)
    for number, piece in enumerate(pieces):
        if number % 3 == 2:
            writer.close()  # The next piece starts a new segment.
        writer.write(STDOUT, piece.encode(), 1_000)
    writer.close()
    whole = "".join(pieces)
    expected = "".join(whole.splitlines(keepends=True)[-lines:]) if lines else ""
    assert text(folder, tail(folder, lines)).decode() == expected


@pytest.mark.parametrize(("limit_mib", "free_share", "lost_mib"), [(30, 0, 0), (20, 0, 8), (30, 1, 13)])
def test_raised_limit_is_bounded_by_size_and_free_space(
    tmp_path, monkeypatch, limit_mib, free_share, lost_mib
):
    monkeypatch.setattr("raftos.agent.output.FREE_SHARE", free_share)
    writer = Writer(tmp_path, limit_mib << 20)
    for _ in range(30):
        writer.write(STDOUT, bytes(1 << 20), 1)
    writer.close()
    assert sum(piece.missing_bytes for piece in Reader(tmp_path).read(1 << 30)) == lost_mib << 20


def test_zeros_from_a_power_cut_are_a_gap(tmp_path: Path) -> None:
    writer = Writer(tmp_path)
    for data in (b"kept", b"x" * MIB, b"later"):
        writer.write(STDOUT, data, 1_000)
    writer.close()
    with min(tmp_path.iterdir()).open("r+b") as file:
        file.seek(13 + len(b"kept"))
        file.write(bytes(4_096))
    pieces = [(each.stream, each.data, each.missing_bytes) for each in Reader(tmp_path).read()]
    assert pieces == [(STDOUT, b"kept", 0), (GAP, b"", MIB), (STDOUT, b"later", 0)]


def test_half_written_piece_becomes_a_gap(tmp_path: Path) -> None:
    writer = Writer(tmp_path / "run")
    writer.write(STDOUT, b"one", 1_000)
    with full_disk(100):
        writer.write(STDOUT, bytes(200), 1_000)
    writer.write(STDOUT, b"two", 1_000 + RETRY_MS)
    writer.close()
    pieces = Reader(tmp_path / "run").read()
    assert [(each.data, each.missing_bytes) for each in pieces] == [(b"one", 0), (b"", 200), (b"two", 0)]


def test_segment_that_is_deleted_between_reads_becomes_a_gap(tmp_path: Path) -> None:
    writer = Writer(tmp_path / "run")
    for pieces in ([b"read", b"deleted"], [b"kept"]):
        for piece in pieces:
            writer.write(STDOUT, piece, 1_000)
        writer.close()
    reader = Reader(tmp_path / "run")
    assert [each.data for each in reader.read(1)] == [b"read"]
    min((tmp_path / "run").iterdir()).unlink()
    assert reader.read() == [(4, 0, GAP, b"", 7), (11, 1_000, STDOUT, b"kept", 0)]


def test_end_of_a_segment_that_is_rotated_during_a_read_is_no_gap(tmp_path, monkeypatch) -> None:
    def rotate_then_list(folder):
        monkeypatch.undo()
        for piece in (b"two", b"three"):
            writer.write(STDOUT, piece, 1_000)
            writer.close()
        return segments(folder)

    writer = Writer(tmp_path / "run")
    writer.write(STDOUT, b"one", 1_000)
    reader = Reader(tmp_path / "run")
    reader.read()
    monkeypatch.setattr("raftos.agent.output.segments", rotate_then_list)
    assert [each.data for each in reader.read()] == [b"two", b"three"]


def test_piece_that_a_crash_truncated_is_not_read(tmp_path: Path) -> None:
    writer = Writer(tmp_path / "run")
    for piece in (b"whole", b"torn"):
        writer.write(STDOUT, piece, 1_000)
    writer.close()
    [file] = (tmp_path / "run").iterdir()
    file.write_bytes(file.read_bytes()[:-1])
    assert text(tmp_path / "run") == b"whole"
