"""Small files wait for a bundle that is worth its log entries, but not for another writer's."""

import asyncio

import pytest

from raftos.client.files.bundler import BundleItem, Bundler, Chunk


@pytest.mark.parametrize(
    ("round_trip_s", "expected"),
    [(0.001, [("a", 1), ("a", 1), ("a", 2), ("b", 1)]), (0.1, [("a", 1)] * 6 + [("b", 1)])],
)
def test_bundles_grow_while_the_pipeline_is_nearly_full(round_trip_s, expected):
    claims = []

    class Stalled:
        async def submit(self, who, command, answer):
            claims.append((who, len(command.hashes)))
            await asyncio.Event().wait()

    async def run():
        bundler, puts = Bundler(Stalled()), []
        bundler._depth.record(0.0, round_trip_s)
        for number, who in enumerate("aaaaaab"):
            short = BundleItem(f"/{number}", Chunk(bytes(32), memoryview(b"x")), "")
            puts.append(bundler.put(short, 0, who))
            for _ in range(4):
                await asyncio.sleep(0)
        for put in puts:
            put.cancel()
        await bundler.close()

    asyncio.run(run())
    assert claims == expected
