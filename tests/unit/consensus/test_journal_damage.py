"""Truncates, zeroes and flips every byte of small journals.

A torn tail is recovered. Corruption is rejected without modifying the files.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from zlib import crc32

import pytest

from raftos.consensus.journal import MARK, CorruptJournal, Entry, Journal, JournalFailed, Mark
from raftos.consensus.journal.records import (
    BASE,
    END,
    ENTRY,
    PREAMBLE_BYTES,
    SEGMENT,
    TRUNCATE,
    decode_head,
    encode,
    record_bytes,
    segment_name,
)
from tests.unit.consensus.forgetful import ForgetfulStorage, from_image
from tests.unit.consensus.journals import IDENTITY, fill, flush, remove

MARKED = bytes([MARK])
MARK_BYTES = len(END)

View = tuple[tuple[Entry, ...], int, str | None, int, int, Mark | None]


def view(journal: Journal) -> View:
    log = journal.first_index, journal.previous_term, journal.mark
    return tuple(journal.entries(1)), journal.term, journal.vote, *log


def open_journal(storage: ForgetfulStorage, segment_bytes: int = 4096) -> Journal:
    return Journal.open(storage, IDENTITY, segment_bytes=segment_bytes)


@dataclass
class Sample:
    """A sample journal's files, with the end position of each record and the state after it."""

    image: dict[str, bytes] = field(default_factory=dict)
    ends: list[tuple[int, int]] = field(default_factory=lambda: [(0, 0)])
    views: list[View] = field(default_factory=lambda: [((), 0, None, 1, 0, None)])

    def last(self) -> str:
        return max(self.image)


def payload_with_zero_checksum(index: int, term: int) -> bytes:
    """Find a payload whose checksum ends in a zero byte, where corruption could look like a torn write."""
    for number in count():
        payload = b"%d" % number
        if encode(ENTRY, index, term, payload)[2][3] == 0:
            return payload
    raise AssertionError


def mutations(journal: Journal) -> list[Callable[[], None]]:
    return [
        lambda: journal.set_hard_state(1, "member-1"),
        lambda: journal.append(b"first", 1, 1),
        lambda: journal.append(b"", 2, 1),
        lambda: journal.append(bytes(40), 3, 1),
        lambda: journal.set_hard_state(2, None),
        lambda: journal.truncate_from(2),
        lambda: journal.append(MARKED + b"second again", 2, 2),
        lambda: journal.append(b"third again", 3, 2),
        lambda: journal.truncate_from(3),
        lambda: journal.install(7, 3, MARKED),
        lambda: journal.append(payload_with_zero_checksum(8, 3), 8, 3),
    ]


def sample(segment_bytes: int) -> Sample:
    """Build a journal with every kind of record, each in its own write."""
    storage = ForgetfulStorage()
    journal = open_journal(storage, segment_bytes)
    made = Sample()
    for mutate in mutations(journal):
        mutate()
        write = flush(journal)
        made.ends.append((write.segment, write.offset + len(write.data)))
        made.views.append(view(journal))
    made.image = storage.image()
    return made


SAMPLES = {"one segment": sample(1000), "several segments": sample(150)}


@pytest.fixture(params=list(SAMPLES))
def made(request: pytest.FixtureRequest) -> Sample:
    return SAMPLES[request.param]


def surviving(made: Sample, size: int) -> int:
    """Count the records that survive truncating the last segment to `size`; the end marker is optional."""
    segment = made.ends[-1][0]
    return bisect_right(made.ends, (segment, size + MARK_BYTES)) - 1


def check_recovery(storage: ForgetfulStorage, expected: View) -> None:
    """Check that the recovered journal equals `expected`, is durable, and accepts a new entry."""
    assert view(open_journal(storage)) == expected
    durable = from_image({name: file.durable for name, file in storage.files.items()})
    journal = open_journal(durable)
    assert view(journal) == expected
    journal.append(b"after", journal.last_index + 1, 9)
    flush(journal)
    assert view(open_journal(durable)) == view(journal)


def test_truncated_tail_recovers_all_complete_records(made: Sample) -> None:
    """Truncates the last segment at every byte."""
    content = made.image[made.last()]
    for size in range(len(content)):
        storage = from_image(made.image | {made.last(): content[:size]})
        check_recovery(storage, made.views[surviving(made, size)])


def test_zeroed_tail_recovers_all_complete_records(made: Sample) -> None:
    """A torn write leaves zeros where the file was extended in advance."""
    content = made.image[made.last()]
    for size in range(len(content)):
        zeroed = content[:size].ljust(len(content), b"\0")
        # Bytes that were already zero are not lost.
        unharmed = next((at for at in range(len(content)) if content[at] != zeroed[at]), len(content))
        storage = from_image(made.image | {made.last(): zeroed})
        assert view(open_journal(storage)) == made.views[surviving(made, unharmed)]


def test_truncated_older_segment_is_corruption() -> None:
    """Only the last segment may be torn. Removing the zeros after the records loses nothing."""
    made = SAMPLES["several segments"]
    for name in sorted(made.image)[:-1]:
        content = made.image[name]
        for size in range(len(content.rstrip(b"\0"))):
            damaged = made.image | {name: content[:size]}
            storage = from_image(damaged)
            with pytest.raises(CorruptJournal):
                open_journal(storage)
            assert storage.image() == damaged
        storage = from_image(made.image | {name: content.rstrip(b"\0")})
        assert view(open_journal(storage)) == made.views[-1]


@pytest.mark.parametrize(
    "change", [0x01, 0x80, 0xFF, None], ids=["low bit", "high bit", "all bits", "zeroed"]
)
def test_a_changed_byte_never_changes_the_journal(made: Sample, change: int | None) -> None:
    """For every byte, padding included: either opening fails without changes, or nothing is lost."""
    refused = 0
    for name, content in made.image.items():
        for offset, byte in enumerate(content):
            changed = bytearray(content)
            changed[offset] = 0 if change is None else byte ^ change
            damaged = made.image | {name: bytes(changed)}
            storage = from_image(damaged)
            try:
                found = view(open_journal(storage))
            except CorruptJournal:
                found = made.views[-1]
                refused += 1
                assert storage.image() == damaged
            assert found == made.views[-1]
    assert refused > 0


def test_a_changed_byte_in_a_record_is_always_refused(made: Sample) -> None:
    """Only the padding after the records may be treated as a torn tail."""
    for name, content in made.image.items():
        for offset in range(len(content.rstrip(b"\0"))):
            changed = bytearray(content)
            changed[offset] ^= 0xFF
            with pytest.raises(CorruptJournal, match="--rejoin"):
                open_journal(from_image(made.image | {name: bytes(changed)}))


def test_checksum_ending_in_zero_does_not_hide_corruption() -> None:
    """Without the end marker, this corrupt record would be dropped as torn."""
    payload = payload_with_zero_checksum(1, 1)
    journal = open_journal(storage := ForgetfulStorage())
    journal.append(payload, 1, 1)
    write = flush(journal)
    content = storage.files[segment_name(1)].content
    assert content.rstrip(b"\0").endswith(b"\0" + END)
    content[len(write.data) - MARK_BYTES - 5] ^= 1
    with pytest.raises(CorruptJournal):
        open_journal(storage)


def test_an_interrupted_rotation_recovers() -> None:
    """The new segment has an incomplete header, so the previous one is the last."""
    journal = open_journal(storage := ForgetfulStorage(), segment_bytes=150)
    for index, payload in enumerate((b"a" * 100, b"b"), start=1):
        before = view(journal)
        journal.append(payload, index, 1)
        write = flush(journal)
    assert write.segment == 2
    header_bytes = len(write.data) - record_bytes(len(b"b"))
    for size in range(header_bytes - MARK_BYTES):
        for zeros in (0, 50):
            torn = write.data[:size] + bytes(zeros)
            found = from_image(storage.image() | {segment_name(2): torn})
            check_recovery(found, before)
            assert found.names() == [segment_name(1)]


def test_out_of_order_record_is_corruption() -> None:
    """Records with valid checksums must also be consistent with the preceding ones."""
    journal = open_journal(storage := ForgetfulStorage())
    journal.append(b"a", 1, 1)
    write = flush(journal)
    for record in (
        encode(ENTRY, 3, 1, b""),
        encode(TRUNCATE, 2, 1, b"\xc0"),
        encode(TRUNCATE, 0, 0, b"\xc0"),
        encode(TRUNCATE, 1, 1, b"\xc0"),
        encode(TRUNCATE, 1, 0, b""),
        encode(TRUNCATE, 1, 0, b"\x92\x01\xc4\x01\x10"),
        encode(BASE, 1, 1, b""),
        encode(SEGMENT, 0, 0, b""),
        encode(9, 0, 0, b""),
    ):
        storage = ForgetfulStorage()
        storage.create(segment_name(1))
        storage.write(segment_name(1), 0, write.data + b"".join(record))
        with pytest.raises(CorruptJournal, match="is inconsistent"):
            open_journal(storage)


def test_checksums_match_zlib_crc32() -> None:
    """A journal can be verified with the standard CRC-32."""
    head, payload, tail = encode(ENTRY, 1, 2, b"payload")
    assert int.from_bytes(head[-4:], "little") == crc32(head[:-4])
    assert int.from_bytes(tail[:4], "little") == crc32(payload, crc32(head[:-4]))


def trimmed_journal() -> ForgetfulStorage:
    """Build a compacted journal that truncates marks and entries stored in deleted segments."""
    journal = open_journal(storage := ForgetfulStorage(), 250)
    journal.append(MARKED + b"in force", 1, 1)
    journal.set_hard_state(4, "member-2")
    fill(journal, 6)
    journal.append(MARKED + b"dropped", 8, 1)
    fill(journal, 2)
    journal.truncate_from(6)
    fill(journal, 4, term=2)
    journal.trim(8)
    journal.writer.remove(journal.take_removals()[:4])
    return storage


def journal_behind_a_snapshot() -> ForgetfulStorage:
    """Build a journal of one segment, whose header is the only record of the vote."""
    journal = open_journal(storage := ForgetfulStorage(), 250)
    journal.set_hard_state(4, "member-2")
    fill(journal, 4)
    flush_all(journal, lambda: journal.install(20, 3, MARKED + b"of the snapshot"))
    journal.trim(20)
    remove(journal)
    return storage


def flush_all(journal: Journal, *mutations: Callable[[], None]) -> None:
    for mutate in mutations:
        mutate()
        flush(journal)


JOURNALS = [trimmed_journal, journal_behind_a_snapshot]


@pytest.mark.slow
@pytest.mark.parametrize("make", JOURNALS)
def test_flipped_bit_is_always_detected(make: Callable[[], ForgetfulStorage]) -> None:
    """Flips every bit of every record, including the first remaining header. No file is modified."""
    image = make().image()
    assert open_journal(from_image(image)).last_index >= 4
    for name, content in image.items():
        written = len(content.rstrip(b"\0"))
        for position in range(8 * written):
            changed = bytearray(content)
            changed[position // 8] ^= 1 << position % 8
            damaged = image | {name: bytes(changed)}
            storage = from_image(damaged)
            with pytest.raises(CorruptJournal):
                open_journal(storage)
            assert storage.image() == damaged


def test_torn_header_after_compaction_is_corruption() -> None:
    """After compaction, the first header was durable and holds the vote, so it cannot be discarded."""
    storage = journal_behind_a_snapshot()
    [(name, content)] = storage.image().items()
    head = decode_head(content[16:])
    assert head is not None
    header_bytes = 16 + record_bytes(head.length)
    assert view(open_journal(storage))[1:3] == (4, "member-2")
    for size in range(header_bytes - MARK_BYTES):
        for zeros in (0, 200):
            damaged = {name: content[:size] + bytes(zeros)}
            torn = from_image(damaged)
            with pytest.raises(CorruptJournal, match="header is missing"):
                open_journal(torn)
            assert torn.image() == damaged


def test_renamed_segment_is_corruption() -> None:
    """This includes the first segment, whose header is otherwise trusted."""
    [content] = journal_behind_a_snapshot().image().values()
    for number in (1, 2, 9):
        with pytest.raises(CorruptJournal, match="does not continue"):
            open_journal(from_image({segment_name(number): content}))


def test_undecodable_segment_header_is_not_taken_for_a_torn_one() -> None:
    [(name, content)] = sample(4096).image.items()
    content = b"".join([content[:PREAMBLE_BYTES], *encode(SEGMENT, 0, 0, b"no header")])
    storage = from_image({name: content})
    with pytest.raises(CorruptJournal):
        open_journal(storage)
    assert storage.files[name].content == content


def test_misdirected_write_is_not_read_as_another_entry() -> None:
    storage = ForgetfulStorage()
    journal = Journal.open(storage, IDENTITY, segment_bytes=4096, cache_bytes=0)
    fill(journal, 3, b"entry")
    first, second = (b"".join(encode(ENTRY, index, 1, b"entry")) for index in (1, 2))
    file = storage.files[segment_name(1)]
    file.content = file.content.replace(first, second)
    with pytest.raises(JournalFailed):
        journal.entries(1)


@pytest.mark.parametrize("index", [1, 5])
def test_truncation_into_an_installed_snapshot_is_corruption(index: int) -> None:
    journal = open_journal(ForgetfulStorage())
    journal.append(b"a", 1, 1)
    records = b"".join([*encode(BASE, 5, 1, b""), *encode(TRUNCATE, index, 1, b"\xc0")])
    image = {segment_name(1): flush(journal).data + records}
    storage = from_image(image)
    with pytest.raises(CorruptJournal, match="is inconsistent"):
        open_journal(storage)
    assert storage.image() == image
