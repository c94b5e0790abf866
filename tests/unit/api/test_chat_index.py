"""What clients see while a member builds its search index."""

import threading
from contextlib import asynccontextmanager

import pytest

from raftos.common.background import Jobs
from raftos.errors import BuildingIndex, Denied
from raftos.state import reader
from raftos.state.domains.chat import matching
from tests.unit.api.restricted import client_of, restricted_token, run


@pytest.fixture(autouse=True)
def no_time_to_scan(monkeypatch):
    monkeypatch.setattr(reader.Reader, "_scan_s", -1)


async def fill(admin):
    for room in ("own", "other"):
        await admin.chat.create(room)
        await admin.chat.send(room, "a rare word")
    await admin.chat.send_many("own", ["filler " * 30] * 500)


@asynccontextmanager
async def indexing(member):
    jobs = Jobs()
    member.search_indexer.start(jobs)
    try:
        yield
    finally:
        await jobs.stop()


def test_first_search_warns_waits_and_obeys_grants(tmp_path, caplog):
    async def scenario(api, admin):
        await fill(admin)
        token = await restricted_token(admin, read=["chat:own"])
        async with indexing(api.member), client_of(api, token.token) as bot:
            assert [each.room for each in await bot.chat.search("rare")] == ["own"]
            assert [each.room for each in await admin.chat.search("rare")] == ["other", "own"]
            with pytest.raises(Denied):
                await bot.chat.search("rare", room="other")

    run(tmp_path, scenario)
    assert caplog.text.count("building its search index") == 1


@pytest.mark.parametrize("first_progress", [0, 1_000])
def test_search_outlasts_the_default_timeout_only_while_the_build_progresses(
    tmp_path, monkeypatch, first_progress
):
    """The first response may come from a member that was further, and has failed since."""
    attempts = []
    not_ready = matching.Matcher._not_ready

    async def scenario(api, admin):
        def progress_ten_times(matcher):
            attempts.append(True)
            api.member.machine.search_index.progress = (
                min(len(attempts), 10) if attempts[1:] else first_progress
            )
            return not_ready(matcher)

        await fill(admin)
        monkeypatch.setattr(matching.Matcher, "_not_ready", progress_ten_times)
        for batcher in (admin._core._default_batcher, admin._core._read_batcher):
            batcher._is_deadline = False
            batcher._timeout_s = 1.5
        with pytest.raises(BuildingIndex, match="building its search index"):
            await admin.chat.search("rare")

    run(tmp_path, scenario)
    assert len(attempts) > 10


def test_timeout_during_a_retry_still_names_the_build(tmp_path, monkeypatch):
    attempts = []
    has_timed_out = threading.Event()
    not_ready = matching.Matcher._not_ready

    def hang_after_the_first(matcher):
        if attempts:
            has_timed_out.wait(30)
        attempts.append(True)
        return not_ready(matcher)

    async def scenario(api, admin):
        await fill(admin)
        monkeypatch.setattr(matching.Matcher, "_not_ready", hang_after_the_first)
        async with client_of(api, timeout_s=2) as client:
            try:
                with pytest.raises(BuildingIndex):
                    await client.chat.search("rare")
            finally:
                has_timed_out.set()

    run(tmp_path, scenario)
