"""The replay that checks a member's state gives no digest for a part of the log."""

import asyncio

from raftos.consensus import replay
from tests.unit.consensus.data_folders import fill
from tests.unit.consensus.snapshot_harness import trimming


def test_replay_ends_without_a_digest_if_the_log_is_compacted(tmp_path, monkeypatch):
    with trimming(tmp_path / "a") as (parts, manager, _):
        for _ in range(4):
            fill(parts, 8)

        def digest():
            return replay.replayed_digest(parts, parts.machine._cluster_id, 5)

        async def scenario():
            whole = await digest()
            monkeypatch.setattr(replay, "BATCH_ENTRIES", 2)
            monkeypatch.setattr(replay, "CHECKPOINT_BATCHES", 2)
            assert whole is not None
            assert await digest() == whole
            running = asyncio.create_task(digest())
            await asyncio.sleep(0)
            manager._create()
            assert await running is None
            assert await digest() is None

        asyncio.run(scenario())
        assert not replay.scratch_folder(parts, "replay").exists()
