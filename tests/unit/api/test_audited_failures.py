"""Repeated failures are counted, so that they cannot displace other audit entries."""

from collections import Counter

import pytest

from raftos.common.background import Jobs
from raftos.errors import NotFound, Unauthorized
from raftos.member.auth.audit import Audit
from raftos.member.auth.repeats import MAX_ADDRESSES, SUMMARY_MINUTES
from tests.unit.api.restricted import run

WRONG = Unauthorized("wrong password")


def total_of(entries):
    return sum(int(each.subject.split()[0]) if " times: " in each.subject else 1 for each in entries)


@pytest.mark.parametrize(("period_minutes", "addresses"), [(1, 1), (7, 1), (1, 200)])
def test_lasting_failures_are_all_counted_in_few_entries(tmp_path, period_minutes, addresses):
    async def scenario(api, admin):
        refused = Counter()
        audit = Audit(api.member, refused)
        failing_minutes = range(0, 3 * SUMMARY_MINUTES, period_minutes)
        for minute in range(4 * SUMMARY_MINUTES):
            if minute in failing_minutes:
                audit.note("ann", f"127.0.0.{minute % addresses}", "login", "ann", WRONG)
                refused["handshake"] += 2
            audit.record_rejections()
        await audit.flush()
        entries = await admin.access.audit(limit=1_000)
        logins = [each for each in entries if each.action == "login"]
        refusals = [each for each in entries if each.action == "refused"]
        assert total_of(logins) == len(failing_minutes)
        assert total_of(refusals) == 2 * len(failing_minutes)
        assert len(logins) <= 5 * min(addresses, MAX_ADDRESSES)
        assert len(refusals) <= 4

    run(tmp_path, scenario)


def test_successes_and_new_failures_are_recorded_immediately(tmp_path):
    async def scenario(api, admin):
        audit = Audit(api.member, {})
        for subject, error in [("a", NotFound("")), ("b", NotFound("")), ("c", None)] * 2:
            audit.note("ann", "", "cluster.remove", subject, error)
        for _ in range(2 * SUMMARY_MINUTES):
            audit.record_rejections()
        audit.note("ann", "", "cluster.remove", "a", NotFound(""))
        await audit.flush()
        subjects = [each.subject for each in await admin.access.audit()]
        assert subjects == ["a", "b", "c", "c", "1 times: a", "1 times: b", "a"]

    run(tmp_path, scenario)


def test_stopping_member_records_its_counts(tmp_path, monkeypatch):
    monkeypatch.setattr("raftos.member.auth.audit.STOP_S", 30)

    async def scenario(api, admin):
        audit = Audit(api.member, {})
        jobs = Jobs()
        jobs.start("audit log", audit.flush, wake=audit.has_entries)
        for _ in range(4):
            audit.note("ann", "", "login", "ann", WRONG)
        await audit.finish()
        await jobs.stop()
        assert [each.subject for each in await admin.access.audit()] == ["ann", "3 times: ann"]

    run(tmp_path, scenario)
