"""Variable-size chunks and attributes in the state."""

from contextlib import closing

import pytest

from raftos.errors import InvalidInput
from raftos.state.domains import files
from raftos.state.domains.files.domain import kept_bytes
from raftos.state.features import required_level
from raftos.state.tally import STATE_BYTES
from tests.unit.enabling import enabled
from tests.unit.state.feeder import Feeder
from tests.unit.state.files import GROUP, hash_of, settle

UPLOAD = b"u" * 16


def claim(text, *sizes):
    return files.Claim(UPLOAD, 0, GROUP, tuple(map(hash_of, text)), sum(sizes), sizes=sizes)


@pytest.mark.parametrize("sizes", [(1,), (0, 1), (-1, 2), (1, files.CHUNK_BYTES + 1)])
def test_invalid_sizes_are_rejected(sizes):
    with pytest.raises(InvalidInput):
        claim("ab", *sizes).validate()


def test_sizes_and_attributes_are_counted_and_released(tmp_path):
    assert required_level(claim("ab", 1, 2)) == 4
    cluster = Feeder(tmp_path)
    with closing(enabled(cluster.machine)) as machine:
        cluster.ok(claim("ab", 1, 2))
        assert [each.code for each in cluster.do(claim("ab", 2, 1), claim("abc", 2, 1, 3))] == [
            "conflict"
        ] * 2
        cluster.ok(claim("abc", 1, 2, 3))
        cluster.ok(files.Commit(UPLOAD, "/f", 6, "0" * 64, headers={"etag": "e"}))
        cluster.ok(files.SetAttributes("/f", 1, 0o640))
        assert cluster.do(files.SetAttributes("/f", 2, 0))[0].code == "conflict"
        opened = cluster.ask(files.Open("/f"))
        assert opened.headers == {"etag": "e", "mode": "640"}
        assert cluster.ask(files.Segment(opened.content)).sizes == (1, 2, 3)
        assert machine._writer.tallies.values[STATE_BYTES] == kept_bytes(machine._db)
        cluster.ok(files.Remove("/f"))
        for _ in range(2):
            cluster.now_ms += files.KEEP_MS
            settle(cluster)
        assert machine._writer.tallies.values[STATE_BYTES] == kept_bytes(machine._db) == 0
