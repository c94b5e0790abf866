"""The snapshot route releases what it holds."""

from raftos.api.routes.snapshots import MAX_READERS, SnapshotService
from raftos.rpc.base import HOLDER
from raftos.rpc.snapshot import Save
from tests.unit.api.harness import Api


async def test_response_that_is_never_sent_releases_its_snapshot_and_slot(tmp_path):
    async with Api(tmp_path) as api:
        [(_, save)] = SnapshotService(api.member).served
        for _ in range(MAX_READERS + 1):
            (await save(Save(), HOLDER, 2.0**40)).close()
        assert api.consensus.held_snapshots == 0
