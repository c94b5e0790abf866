"""Requests for a snapshot that outlasts them, or is damaged."""

import asyncio
import time
from pathlib import Path

import pytest

from raftos.errors import NotReady
from raftos.state.machine import CannotApply
from tests.unit.chunks.disks import flip
from tests.unit.consensus.snapshot_harness import Running, run
from tests.waiting import until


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


async def test_request_fails_while_the_state_cannot_be_saved(tmp_path, monkeypatch) -> None:
    def full() -> None:
        raise CannotApply("the disk is full")

    async with Running(tmp_path) as member:
        await member.write(1)
        results = []
        with monkeypatch.context() as patch:
            patch.setattr(member.parts.machine, "save", full)
            member.driver.snapshot_manager.request(member.parts.machine.applied_index, results.append)
        [error] = results
        assert isinstance(error, NotReady)
        assert "the disk is full" in error.message
        with await member.driver.snapshot(time.monotonic() + 30) as held:
            assert held.index == member.parts.machine.applied_index


async def test_older_snapshot_is_offered_until_a_damaged_one_is_replaced(tmp_path) -> None:
    async with Running(tmp_path) as member:
        indexes = []
        for _ in range(2):
            await member.write(1)
            with await member.driver.snapshot(time.monotonic() + 30) as held:
                indexes.append(held.index)
        older, newer = indexes
        file = tmp_path / "snapshots" / member.snapshots.newest.name
        flip(file, file.stat().st_size // 2)
        manager = member.driver.snapshot_manager
        copies = []
        manager._copier = lambda path, done: copies.append((done, member.parts.machine.copy_to(path)))
        request = asyncio.create_task(member.driver.snapshot(time.monotonic() + 30, newer))
        await until(lambda: copies)
        assert manager._replica.core.snapshot[0] == older
        [(done, copied)] = copies
        done(copied)
        with await request as held:
            assert manager._replica.core.snapshot[0] == held.index >= newer
