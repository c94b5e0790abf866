"""A small range reads only its blocks once its chunk has been verified, and never serves damage."""

import random

import pytest

from raftos.chunks import blocks, large
from raftos.chunks.blocks import BLOCK_BYTES, RecentHashes, hash_blocks
from raftos.chunks.content import name_of
from tests.unit.api.file_server import URL, run
from tests.unit.files.harness import held
from tests.waiting import until

CHUNK = random.Random(1).randbytes(7 * BLOCK_BYTES + 1_234)
TEXT = b"".join(b"line %d\n" % number for number in range(80_000))


async def get_range(api, start, stop):
    return await api.get(f"{URL}/file", range=f"bytes={start}-{stop - 1}")


def chunk_file(directory):
    [file] = directory.rglob(name_of(CHUNK).hex())
    return file


@pytest.mark.parametrize("content", [CHUNK, TEXT], ids=["raw", "compressed"])
def test_ranges_have_the_right_bytes(tmp_path, content):
    chooser = random.Random(2)
    edges = [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, 3 * BLOCK_BYTES, 5 * BLOCK_BYTES, len(content) - 1]

    async def scenario(api):
        await api.request("PUT", f"{URL}/file", content)
        for start in edges + chooser.sample(range(len(content)), 10):
            for size_bytes in (1, 4_096, BLOCK_BYTES, 2 * BLOCK_BYTES + 1, len(content)):
                response = await get_range(api, start, start + size_bytes)
                assert response.body == content[start : start + size_bytes]
        await until(lambda: held(api) == (0, 0))

    run(tmp_path, scenario)


def test_second_small_range_reads_one_block(tmp_path, monkeypatch):
    counts = []
    read = large.read

    def counting_read(*arguments):
        counts.append(read(*arguments))
        return counts[-1]

    async def scenario(api):
        await api.request("PUT", f"{URL}/file", CHUNK)
        monkeypatch.setattr(large, "read", counting_read)
        await get_range(api, 0, 100)
        await get_range(api, 2 * BLOCK_BYTES, 2 * BLOCK_BYTES + 100)
        assert counts == [len(CHUNK), BLOCK_BYTES]

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    "damaged",
    [CHUNK[:-1] + bytes([CHUNK[-1] ^ 1]), CHUNK[:-1], CHUNK[:BLOCK_BYTES], CHUNK + b"\0"],
    ids=["flipped bit", "short", "block missing", "long"],
)
def test_later_damage_is_set_aside_and_not_served(tmp_path, damaged):
    async def scenario(api):
        await api.request("PUT", f"{URL}/file", CHUNK)
        assert (await get_range(api, 0, 100)).body == CHUNK[:100]
        chunk_file(tmp_path).write_bytes(damaged)
        assert (await get_range(api, len(CHUNK) - 100, len(CHUNK))).status == 503
        assert chunk_file(tmp_path).parent.name == "damaged"

    run(tmp_path, scenario)


def test_least_recently_used_hashes_are_dropped(monkeypatch):
    monkeypatch.setattr(blocks, "MAX_CHUNKS", 2)
    recent = RecentHashes()
    hashes = hash_blocks(CHUNK)
    recent.add(b"a", hashes)
    recent.add(b"b", hashes)
    recent.get(b"a")
    recent.add(b"c", hashes)
    assert [recent.get(name) for name in (b"a", b"b", b"c")] == [hashes, None, hashes]
