"""The revisions of a state after a restore or a recovery."""

import pytest

from raftos.state import recovery
from raftos.state.domains import etcd, kv, tasks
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
