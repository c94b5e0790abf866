"""Requests for a snapshot that outlasts them, or is damaged."""

import time
from pathlib import Path

import pytest

from raftos.errors import NotReady
from tests.unit.chunks.test_disk import flip
from tests.unit.consensus.test_snapshot_manager import Running, run


def test_retried_and_abandoned_requests_start_no_second_snapshot(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Running(tmp_path) as member:
            manager = member.driver.snapshot_manager
            copies = []
            manager._copier = lambda path, done: copies.append((done, member.parts.machine.copy_to(path)))
            for _ in range(2):
                await member.write(1)
                with pytest.raises(NotReady, match="timed out"):
                    await member.driver.snapshot(time.monotonic())
            [(done, copied)] = copies
            done(copied)
            with await member.driver.snapshot(time.monotonic() + 30, copied.applied_index) as held:
                assert held.index == copied.applied_index < member.parts.machine.applied_index
            assert len(copies) == 1

    run(scenario())


def test_request_replaces_a_damaged_snapshot(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Running(tmp_path) as member:
            await member.write(1)
            with await member.driver.snapshot(time.monotonic() + 30) as held:
                index = held.index
            snapshots = member.parts.snapshots
            file = tmp_path / "snapshots" / snapshots.newest.name
            flip(file, file.stat().st_size // 2)
            with await member.driver.snapshot(time.monotonic() + 30, index) as held:
                assert held.index == snapshots.newest.header.index
                snapshots.check(snapshots.newest.name)

    run(scenario())
