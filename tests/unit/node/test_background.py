"""Failure handling and shutdown of a member's background jobs."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftos.agent.load_sampler import LoadSampler
from raftos.common.background import Jobs
from raftos.errors import Conflict, Expired, NoQuorum
from raftos.node import background, checkpoint_schedule, checkpoints
from raftos.node.background import Background
from raftos.node.scan import Scanner
from raftos.state.domains import kv
from raftos.state.machine import CannotApply
from tests.unit.api.harness import Api, run


@pytest.mark.slow
@pytest.mark.parametrize(
    "trouble", [NoQuorum("nobody"), Expired("too old"), Conflict("the name is taken"), ValueError("a bug")]
)
def test_registration_is_retried_after_any_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trouble: Exception
) -> None:
    """Until this member has registered its feature level, the cluster cannot enable a new one."""
    monkeypatch.setattr(background, "REFUSED_RETRY_S", 0.01)
    troubles = [trouble, trouble]

    async def scenario(api: Api) -> None:
        register, done = api.member.register, asyncio.Event()

        async def refused() -> None:
            if troubles:
                raise troubles.pop()
            done.set()
            await register()

        monkeypatch.setattr(api.member, "register", refused)
        working = Background(api.member, LoadSampler(), Scanner(api.member), {})
        working.start()
        await asyncio.wait_for(done.wait(), 5)
        await working.stop()

    run(tmp_path, scenario)


def test_running_scan_does_not_delay_shutdown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Scanning one table can take minutes, and Python waits at exit for every non-daemon thread."""
    looking, enough = threading.Event(), threading.Event()

    async def scenario(api: Api) -> None:
        def slow(*_tables: str, pace: object) -> None:
            looking.set()
            enough.wait(10)

        monkeypatch.setattr(api.machine, "damage", slow)
        scanner = Scanner(api.member)
        working = Background(api.member, LoadSampler(), scanner, {})
        scan = asyncio.create_task(scanner.scan())
        assert await asyncio.to_thread(looking.wait, 5)
        scan.cancel()
        await working.stop()
        left = [thread for thread in threading.enumerate() if thread.name.startswith("scan")]
        assert left
        assert all(thread.daemon for thread in left)
        enough.set()
        for thread in left:
            thread.join(5)

    run(tmp_path, scenario)


@pytest.mark.slow
def test_failing_job_shows_in_the_metrics(tmp_path, monkeypatch):
    monkeypatch.setattr(background, "REFUSED_RETRY_S", 0.01)

    async def scenario(api):
        monkeypatch.setattr(api.member, "register", lambda: 1 / 0)
        working = Background(api.member, LoadSampler(), Scanner(api.member), {})
        working.start()
        async with asyncio.timeout(10):
            while b'{node="n1",warning="JOB_FAILING"} 1' not in (body := (await api.get("/metrics")).body):
                pass
        await working.stop()
        assert float(body.split(b'raftos_background_failures_total{name="registration"}')[1].split()[0]) >= 3

    run(tmp_path, scenario)


def test_idle_member_runs_its_repair_check_again_only_after_a_write(tmp_path, monkeypatch):
    monkeypatch.setattr(background, "REPAIR_S", 0.001)
    monkeypatch.setattr(background, "IDLE_S", 3600)

    async def scenario(api):
        seen = asyncio.Queue()
        working = Background(api.member, LoadSampler(), Scanner(api.member), {})
        working.start(repair=lambda: seen.put_nowait(api.machine.applied_index))
        await api.member.register()
        await asyncio.sleep(0.1)
        indexes = [seen.get_nowait() for _ in range(seen.qsize())]
        assert len(indexes) == len(set(indexes)) > 0
        await working._submit([kv.Put("a", b"1")])
        assert await asyncio.wait_for(seen.get(), 10) > indexes[-1]
        await working.stop()

    run(tmp_path, scenario)


def test_damaged_member_repeats_its_repair_check_without_a_write(tmp_path, monkeypatch):
    """Its state no longer changes."""
    monkeypatch.setattr(background, "REPAIR_S", 0.001)
    monkeypatch.setattr(background, "IDLE_S", 3600)

    async def scenario(api):
        seen = asyncio.Queue()
        api.member.trust.journal_damage = "a segment is damaged"
        working = Background(api.member, LoadSampler(), Scanner(api.member), {})
        working.start(repair=lambda: seen.put_nowait(None))
        for _ in range(10):
            await asyncio.wait_for(seen.get(), 10)
        await working.stop()

    run(tmp_path, scenario)


def test_failing_checkpoint_is_logged_once_until_one_succeeds(tmp_path, monkeypatch):
    """On a full disk it is retried four times a second."""
    warnings, outcomes = [], [True, True, False, True]

    async def checkpoint(*_, **__):
        if outcomes.pop(0):
            raise CannotApply("the disk is full")

    monkeypatch.setattr(checkpoints, "checkpoint", checkpoint)
    monkeypatch.setattr(checkpoint_schedule, "MIN_INTERVAL_S", 0)
    monkeypatch.setattr(checkpoint_schedule, "MAX_REST_S", 0)
    monkeypatch.setattr(checkpoints, "_log", SimpleNamespace(warning=lambda text, **_: warnings.append(text)))

    async def scenario(api):
        working = Background(api.member, LoadSampler(), Scanner(api.member), {})
        for expected in (1, 1, 1, 2):
            await working._submit([kv.Put("a", b"1")])
            api.machine.save()
            await working._checkpointer.run()
            assert len(warnings) == expected

    run(tmp_path, scenario)


@pytest.mark.parametrize(("quiet_s", "lines"), [(3_600, 0), (0, 1)])
async def test_only_a_long_wait_for_the_cluster_is_logged(
    monkeypatch: pytest.MonkeyPatch, quiet_s: float, lines: int
) -> None:
    log = Mock()
    monkeypatch.setattr("raftos.common.background._log", log)
    monkeypatch.setattr("raftos.common.background.QUIET_WAIT_S", quiet_s)
    errors = [NoQuorum("no leader")] * 3
    done = asyncio.Event()

    def step() -> None:
        if errors:
            raise errors.pop()
        done.set()

    jobs = Jobs()
    jobs.start("job", step, retry_s=0)
    await done.wait()
    await jobs.stop()
    assert log.info.call_count == lines
