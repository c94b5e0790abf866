"""The revisions of a state after a restore or a recovery."""

import msgspec
import pytest

from raftos.levels import RECOVERY_SINCE
from raftos.state import events, recovery
from raftos.state.domains import etcd, kv, tasks
from raftos.state.domains.access import Origin, PutUser, principals
from raftos.state.limits import MAX_INTEGER
from tests.unit.enabling import enabled

YEAR_MS = 365 * 86_400_000


@pytest.mark.parametrize("years", [-1, 2, 52, 500])
def test_ids_rise_and_stay_in_range_whatever_the_clock_shows(feeder, years):
    enabled(feeder.machine)
    write = etcd.Txn((etcd.Branch(success=(etcd.Put(b"a", b"1"),)),))
    etcd_before, before = feeder.ok(write)["revision"], feeder.machine.revision
    feeder.apply(recovery.recovery_entry(recovery.EPOCH_MS + years * YEAR_MS))
    revision = feeder.ok(kv.Put("a", b"1"))["revision"]
    assert before + recovery.SKIPPED < revision < MAX_INTEGER >> 8
    assert feeder.ok(write)["revision"] > etcd_before + recovery.SKIPPED
    assert int(feeder.ok(tasks.Submit(tasks.Spec(("true",))))["id"]) == revision + 2


def test_new_principal_skips_the_numbers_of_the_lost_history(feeder):
    def number_of(name):
        feeder.ok(PutUser(name, "admin"))
        feeder.ok(tasks.Submit(tasks.Spec(("true",)), origin=Origin(f"user:{name}")))
        return principals.number_of(feeder.machine._db, f"user:{name}")

    enabled(feeder.machine)
    assert number_of("ann") == 1
    feeder.apply(recovery.recovery_entry(recovery.EPOCH_MS + YEAR_MS))
    assert number_of("ann") == 1
    assert number_of("bob") == 10_002


def test_history_stays_readable_except_from_a_discarded_revision(feeder):
    def page(since):
        return events.page(feeder.machine._db, since, 2**20)

    enabled(feeder.machine)
    written = []
    for years in (1, 2):
        written.append(feeder.ok(kv.Put("a", b"1"))["revision"])
        feeder.apply(recovery.recovery_entry(recovery.EPOCH_MS + years * YEAR_MS))
    feeder.apply(*[b""] * events.SWEEP_INDEXES)
    found = [event["type"] for each in page(0).entries for _, event in msgspec.msgpack.decode(each.body)]
    assert found == ["kv.written", "cluster.resumed"] * 2
    assert [page(since).dropped for since in (0, *written, feeder.machine.revision)] == [0] * 4
    assert [page(since + 1).dropped for since in written] == [written[1] - 1, feeder.machine.revision]


@pytest.mark.parametrize("level", [1, RECOVERY_SINCE - 1, RECOVERY_SINCE + 1])
def test_recovery_raises_an_old_feature_level_only_as_far_as_it_needs(feeder, level):
    enabled(feeder.machine, level)
    before = feeder.ok(kv.Put("a", b"1"))["revision"]
    feeder.apply(recovery.recovery_entry(recovery.EPOCH_MS + YEAR_MS))
    feeder.reopen()
    assert feeder.machine.level == max(level, RECOVERY_SINCE)
    assert feeder.ask(kv.Get("a")).value == b"1"
    assert feeder.ok(kv.Put("a", b"2"))["revision"] > before + recovery.SKIPPED
