"""The mount's chunk layout, lock ranges and disk cache, without FUSE."""

import os
import random
from hashlib import sha256

import pytest
from blake3 import blake3

from raftos.mount.blocks import DiskCache
from raftos.mount.layout import cut
from raftos.mount.locks import Held, union, without
from raftos.state.domains.inodes import LockedRange, LockInode


@pytest.fixture
def commit(tmp_path):
    """Cuts the next version of a file, and returns the size of its new chunks."""
    layout = []

    def commit(content):
        file.truncate(os.pwrite(file.fileno(), content, 0))
        known = {each.name for each in layout}
        layout[:], digest = cut(file.fileno(), len(content), layout)
        parts = [content[each.at : each.at + each.size_bytes] for each in layout]
        assert b"".join(parts) == content
        assert digest == sha256(content).hexdigest()
        assert [blake3(each).digest() for each in parts if each] == [each.name for each in layout]
        return sum(each.size_bytes for each in layout if each.name not in known)

    with (tmp_path / "file").open("w+b") as file:
        yield commit


def test_appends_store_a_small_multiple_of_their_bytes(commit):
    content = random.Random(1).randbytes(130_000)
    commit(content[:100_000])
    assert sum(commit(content[: 100_000 + 100 * n]) for n in range(1, 301)) < 4 * 30_000


def test_overwrites_become_cheap_and_any_size_is_cut_right(commit):
    rng = random.Random(2)
    commit(content := bytearray(rng.randbytes(2 << 20)))
    costs = []
    for _ in range(3):
        content[5:9] = rng.randbytes(4)
        costs.append(commit(content))
    assert costs == [2 << 20, 256 << 10, 32 << 10]
    for _ in range(20):
        commit(content[: rng.choice((0, 32 << 10, rng.randrange(1 << 20)))])


def test_lock_ranges_agree_with_a_table_of_bytes():
    rng, locks, table = random.Random(3), [], {}
    for _ in range(300):
        start, end = sorted(rng.choices(range(12), k=2))
        lock = Held(LockedRange(start, end, rng.random() < 0.5), rng.randrange(3))
        locks, keys = without(locks, lock), [(lock.owner, byte) for byte in range(start, end + 1)]
        table = {key: kind for key, kind in table.items() if key not in keys}
        if not any(each.span.conflicts_with(lock.span) for each in locks):
            locks.append(lock)
            table |= dict.fromkeys(keys, lock.span.exclusive)
        LockInode(path="/f", holder="h", ranges=union(locks)).validate()
        sent = {byte: each.exclusive for each in union(locks) for byte in range(each.start, each.end + 1)}
        assert sent == {byte: kind for (_, byte), kind in table.items()}


def test_disk_cache_is_bounded_and_returns_no_damaged_block(tmp_path):
    cache = DiskCache(tmp_path, 250_000)
    for key in (b"a", b"b", b"c"):
        cache.put(key, key * 100_000)
    damaged, _ = sorted(tmp_path.iterdir())
    damaged.write_bytes(bytes(100_000))
    assert [cache.get(key) for key in (b"a", b"b", b"c")] == [None, None, b"c" * 100_000]
