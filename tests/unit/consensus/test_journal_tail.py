"""Discarding a damaged end of the journal."""

from contextlib import closing

import pytest

from raftos.consensus.journal import CorruptJournal, FileStorage
from raftos.consensus.journal.tail import damaged_tail, discard
from raftos.errors import Conflict
from tests.unit.consensus.journals import IDENTITY, TWO_ENTRIES_BYTES, fill, flush, open_journal


@pytest.fixture
def storage(tmp_path):
    with closing(FileStorage(tmp_path / "journal")) as made:
        yield made


@pytest.mark.parametrize("segment_bytes", [TWO_ENTRIES_BYTES, 1 << 20])
@pytest.mark.parametrize(("hole", "last_index"), [(0, 4), (512, 4), (2_560, 5)])
def test_entries_before_a_missing_block_are_retained(storage, segment_bytes, hole, last_index):
    """With small segments, the write starts a segment."""
    journal = open_journal(storage, segment_bytes)
    journal.set_hard_state(3, "other")
    fill(journal, 4)
    for index in (5, 6, 7):
        journal.append(b"y" * 2_000, index, 1)
    write = flush(journal)
    storage.write(name := max(storage.names()), write.offset + hole, bytes(512))
    with pytest.raises(CorruptJournal, match="--truncate-journal"):
        open_journal(storage)
    tail = damaged_tail(storage, IDENTITY, committed_index=4)
    assert tail.file == name
    assert tail.last_index == last_index
    discard(storage, tail)
    journal = open_journal(storage)
    assert journal.last_index == last_index
    assert journal.term == 3
    assert journal.vote == "other"


@pytest.mark.parametrize(
    ("segment_bytes", "offset", "committed_index", "reason"),
    [
        (1 << 20, None, 0, "not damaged"),
        (1 << 20, 300, 6, "known to be committed"),
        (1 << 20, 20, 0, "not at the journal's end"),
        (TWO_ENTRIES_BYTES, 200, 0, "not at the journal's end"),
    ],
)
def test_other_damage_is_rejected(storage, segment_bytes, offset, committed_index, reason):
    fill(open_journal(storage, segment_bytes), 6)
    if offset:
        storage.write(min(storage.names()), offset, b"\xff" * 8)
    with pytest.raises(Conflict, match=reason):
        damaged_tail(storage, IDENTITY, committed_index)
