"""A member migrates its state on a thread, with the same result, and keeps renewing leases meanwhile."""

import asyncio
import threading
import time
from concurrent.futures import wait
from contextlib import closing

import pytest
import structlog

from raftos.levels import FORMAT, LEVEL, MIN_LEVEL
from raftos.member.member import Member
from raftos.rpc.agents import About, Attempt, Ended, Heartbeat, Stop, Wanted
from raftos.rpc.base import HOLDER
from raftos.scheduler.loop import Scheduler
from raftos.state import db_files, migrations
from raftos.state.digest import digest_of
from raftos.state.domains import cluster, etcd, kv, members, tasks
from raftos.state.machine import Applying, CannotApply
from tests.unit.consensus.driver_harness import config, leading

UPGRADE = [members.Register("m1", "n1", "", "", "", level) for level in (4, LEVEL)]
ENABLE = cluster.Enable(LEVEL, ("m1",))
FOREVER = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"


def add_action(monkeypatch, action):
    *earlier, last = migrations.MIGRATIONS
    monkeypatch.setattr(migrations, "MIGRATIONS", (*earlier, last._replace(actions=(*last.actions, action))))


def put(key):
    return etcd.Txn((etcd.Branch(success=(etcd.Put(key, b"value"),)),))


def prepared(feeder, *, in_background=True):
    """Returns an entry with writes on both sides of the migration, and the entry after it."""
    feeder.machine.write_behind = feeder.machine.applies_in_background = in_background
    feeder.do(*UPGRADE, put(b"unsaved"))
    commands = [(put(b"before"), ENABLE, put(b"after")), (kv.Put("next", b""),)]
    return [feeder.entry(*((feeder.new_id(), command) for command in each)) for each in commands]


def migrate(feeder, *entries):
    with pytest.raises(Applying):
        feeder.apply(*entries)
    wait([feeder.machine.background.outcome], 30)


def test_result_equals_that_of_a_replay_and_is_hidden_until_it_is_applied(feeders):
    direct, feeder, published = feeders(), feeders(), []
    expected = direct.apply(*prepared(direct, in_background=False))
    entries, machine = prepared(feeder), feeder.machine
    machine.on_events(published.extend)
    with structlog.testing.capture_logs() as logs:
        migrate(feeder, entries[0])
    assert [each["feature_level"] for each in logs] == [LEVEL, LEVEL]
    assert machine.level == 4
    assert machine.local_reader().query(cluster.Show()).level == 4
    assert published == []
    assert machine.is_file_ahead
    assert not machine.request_view(machine.applied_index, published.append)
    assert feeder.apply(*entries) == expected
    machine.check()
    assert machine.state_hash == direct.machine.state_hash
    assert len(published) == 2
    assert digest_of(machine._db) == digest_of(direct.machine._db)


def test_readers_are_held_back_before_a_large_batch_commits(feeder, monkeypatch):
    """A large batch commits as it is applied, without waiting for the final save."""

    def trace(db):
        assert has_started.wait(30)
        db.set_trace_callback(lambda sql: sql == "COMMIT" and held.append(feeder.machine.is_file_ahead))

    entries, held, has_started = prepared(feeder), [], threading.Event()
    add_action(monkeypatch, trace)
    monkeypatch.setattr("raftos.state.writer.MAX_UNSAVED_BYTES", 1)
    with pytest.raises(Applying):
        feeder.apply(*entries)
    has_started.set()
    wait([feeder.machine.background.outcome], 30)
    feeder.apply(*entries)
    assert held == [True]


def test_content_check_sees_exactly_the_migrating_entry(feeder):
    entries, views = prepared(feeder), []
    feeder.machine.request_view(2, views.append)
    migrate(feeder, *entries)
    assert len(feeder.apply(*entries)) == 2
    with closing(views.pop()) as view:
        assert view._db.execute("SELECT applied_index FROM machine").fetchall() == [(2,)]


def test_full_disk_changes_nothing_and_is_retried(feeder, monkeypatch):
    limits = [1_000_000, 1]
    add_action(monkeypatch, lambda db: db.execute(f"PRAGMA max_page_count = {limits.pop()}").fetchall())
    add_action(monkeypatch, "CREATE TABLE large AS SELECT zeroblob(100000)")
    migrate(feeder, *(entries := prepared(feeder)))
    with pytest.raises(CannotApply, match="full"):
        feeder.apply(*entries)
    assert feeder.ask(cluster.Show()).level == 4
    assert feeder.machine.is_applying is False
    migrate(feeder, *entries)
    feeder.apply(*entries)
    assert feeder.machine.level == LEVEL


@pytest.mark.parametrize("cause", ["shutdown", "snapshot"])
def test_migration_is_interrupted(feeders, monkeypatch, cause):
    leader, feeder = feeders(), feeders()
    leader.apply(*prepared(leader, in_background=False))
    add_action(monkeypatch, FOREVER)
    with pytest.raises(Applying):
        feeder.apply(*prepared(feeder))
    if cause == "snapshot":
        leader.machine.copy_to(incoming := feeder.folder / db_files.INCOMING_NAME)
        feeder.machine.replace(incoming)
    else:
        feeder.reopen()
    feeder.ok(put(b"later"))
    assert feeder.machine.level == (LEVEL if cause == "snapshot" else 4)


async def test_leases_are_renewed_during_a_migration(tmp_path, monkeypatch):
    def submit(command):
        return member.submit_own(command, time.monotonic() + 30)

    def heartbeat(**fields):
        return member.agent_relay.sync(Heartbeat(agent="a", **fields), HOLDER, time.monotonic() + 8)

    may_end = threading.Event()
    step = migrations.Migration(FORMAT, LEVEL, [lambda _: may_end.wait(30)])
    monkeypatch.setattr(migrations, "MIGRATIONS", (*migrations.MIGRATIONS, step))
    upgrade = [members.Register("m1", "n1", "", "", "", level) for level in (MIN_LEVEL, LEVEL)]
    async with leading(tmp_path) as (driver, machine):
        member = Member(config(tmp_path), driver, machine)
        scheduler = Scheduler(member, lambda: None)
        scheduler._follow_role(driver.status().role, driver.status().term)
        scheduler.start()
        try:
            for command in (*upgrade, tasks.Submit(tasks.Spec(("true",)), count=2)):
                await submit(command)
            given = set()  # A pushed update may repeat an assignment.
            while len(given) < 2:
                response = await heartbeat(about=About("a", capacity={"cpu": 2000}, level=LEVEL), wait_ms=100)
                given |= {Attempt(each.task, 1) for each in response.assigned}
            running, ending = sorted(given)
            await heartbeat(held=(running, ending), starts=tuple(Wanted(each.task, 1) for each in given))
            enabling = asyncio.create_task(submit(ENABLE))
            report = {"held": (running, Attempt("99", 1)), "ends": (Ended(ending.task, 1, 0),)}
            report["about"] = About("a", capacity={"cpu": 3000}, level=LEVEL)
            for _ in range(2):  # The first is in flight when the migration starts.
                response = await heartbeat(**report)
                assert machine.is_applying
                assert response.lease_ms == 4_000
                assert response.noted == ()
                assert response.stop == (Stop("99", 1),)
            may_end.set()
            await enabling
            assert (await heartbeat(**report)).noted == (ending,)
        finally:
            may_end.set()
            await scheduler.stop()
            member.close()
