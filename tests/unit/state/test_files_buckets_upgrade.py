"""What a retention of zero from before BUCKET_RETENTION_SINCE means afterwards."""

import pytest

from raftos.levels import BUCKET_RETENTION_SINCE
from raftos.state.domains import files
from tests.unit.enabling import enabled
from tests.unit.state.files import put, settle


@pytest.mark.parametrize(
    ("folder", "level", "is_retained"),
    [
        ("/bucket", BUCKET_RETENTION_SINCE - 1, False),
        ("/bucket", BUCKET_RETENTION_SINCE, True),
        ("/home/scratch", BUCKET_RETENTION_SINCE, False),
    ],
)
def test_older_zero_counts_as_unset_only_in_a_bucket(feeders, folder, level, is_retained):
    cluster = feeders()
    enabled(cluster.machine, BUCKET_RETENTION_SINCE - 1)
    cluster.ok(files.Mkdir(folder, keep_ms=0))
    put(cluster, f"{folder}/f", "a")
    enabled(cluster.machine, level)
    cluster.ok(files.Remove(f"{folder}/f"))
    settle(cluster)
    assert bool(cluster.ask(files.ListDeleted(folder)).items) == is_retained
