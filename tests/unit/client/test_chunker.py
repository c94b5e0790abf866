from random import Random

import pytest

from raftos.client.files.chunker import Chunker
from raftos.state.domains.files import CHUNK_BYTES, MAX_SEGMENTS, SEGMENT_BYTES


@pytest.mark.parametrize(
    ("size_bytes", "expected"),
    [
        (None, [3870365, 2095470, 2900443, 3716634]),
        (
            SEGMENT_BYTES * MAX_SEGMENTS - CHUNK_BYTES,
            [3870365, CHUNK_BYTES, CHUNK_BYTES, CHUNK_BYTES - 3870365],
        ),
    ],
)
def test_boundaries_are_stable(size_bytes, expected):
    chunker, data, sizes = Chunker(size_bytes), memoryview(Random(1).randbytes(3 * CHUNK_BYTES)), []
    while chunk := chunker.cut(data[sum(sizes) :]):
        sizes.append(len(chunk))
    assert sizes == expected
