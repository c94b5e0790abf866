"""The reserve that chunks leave free."""

import pytest

from raftos.chunks.space import Space

MIB = 2**20


@pytest.mark.parametrize(
    ("capacity_mib", "floor_mib"), [(60, 15), (1024, 256), (2048, 256), (20_480, 1024), (2**20, 10_240)]
)
def test_floor_of_a_disk(capacity_mib, floor_mib):
    assert Space(capacity_mib * MIB, 0).floor_bytes == floor_mib * MIB
