"""Large values give the same results before, while and after they leave the tree of keys."""

import random

import pytest

from raftos.levels import LARGE_VALUES_SINCE
from raftos.state.digest import digest_of
from raftos.state.domains import kv
from raftos.state.domains.kv import contents, queries
from raftos.state.machine import CannotApply
from raftos.state.migrations import level7
from raftos.state.tally import CLUSTER_LEVEL
from tests.unit.enabling import enabled
from tests.unit.state.feeder import refuse_commits

KEYS = [*"abcdé", "lock/a", "k" * 1_000]
VALUES = [b"", b"7", b"7".rjust(900), b"x" * 800, b"y" * 801, b"z" * 70_000]


def any_write(rng):
    key, value = rng.choice(KEYS), rng.choice(VALUES)
    compare = kv.Compare(rng.choice(KEYS), value=rng.choice(VALUES))
    return rng.choice(
        [
            *[kv.Put(key, value, ttl_ms=rng.choice([None, 50]))] * 6,
            kv.Increment(key, 1),
            kv.Delete(key),
            kv.DeletePrefix(key),
            kv.Expire((kv.Seen(key, 1),)),
            kv.Txn(compare=(compare,), writes=(rng.choice([kv.TxnPut(key, value), kv.TxnDelete(key)]),)),
        ]
    )


def filled(feeders, values):
    state = feeders()
    enabled(state.machine, LARGE_VALUES_SINCE - 1)
    state.do(*map(kv.Put, KEYS, values))
    return state


def largest_inline(state):
    return state.machine._db.execute("SELECT max(length(value)) FROM kv").fetchone()[0]


@pytest.fixture(autouse=True)
def short_steps(monkeypatch):
    monkeypatch.setattr(contents, "STEP_KEYS", 3)
    monkeypatch.setattr(contents, "STEP_BYTES", 1_000)


@pytest.mark.parametrize("seed", range(3))
def test_results_equal_those_of_the_earlier_level(feeders, seed):
    rng = random.Random(seed)
    values = rng.choices(VALUES[2:], k=len(KEYS))
    old, new = filled(feeders, values), filled(feeders, values)
    enabled(new.machine)
    old.keep_reader()
    new.keep_reader()
    for turn in range(80):
        old.now_ms = new.now_ms = old.now_ms + 10
        writes = [any_write(rng) for _ in range(rng.randint(1, 3))]
        assert new.do(*writes) == old.do(*writes)
        if turn % 2 and kv.MoveValues() in new.due():
            new.ok(kv.MoveValues())
            old.ok(kv.DeletePrefix("none"))  # It takes a revision too.
        for prefix in ("", "lock/"):
            page = old.ask(kv.List(prefix))
            assert new.ask(kv.List(prefix)) == page
            for item in page.items:
                assert new.ask(kv.Get(item.key)) == item
                assert queries.value_of(new.machine._db, {"key": item.key}, item.revision) == item.value
        assert new.machine.tallies["state.bytes"] == old.machine.tallies["state.bytes"]
    new.machine.check()
    assert largest_inline(new) <= contents.MAX_INLINE_BYTES


def test_move_survives_a_full_disk_and_a_kill_at_each_step(feeders):
    values = [random.Random(size).randbytes(size) for size in (801, 0, 5, 9_000, 2**20, 2_048, 999)]
    steady, troubled = filled(feeders, values), feeders()
    steady.machine.copy_to(copy := troubled.machine.folder / "incoming")
    troubled.machine.replace(copy)
    enabled(steady.machine)
    enabled(troubled.machine)
    steps = 0
    while kv.MoveValues() in steady.due():
        entry = [(steady.machine.applied_index + 1, steady.entry((steady.new_id(), kv.MoveValues())))]
        troubled.machine._db.set_authorizer(refuse_commits)
        with pytest.raises(CannotApply):
            troubled.machine.apply(entry)
        troubled.machine._db.set_authorizer(None)
        assert [troubled.ask(kv.Get(key)).value for key in KEYS] == values
        troubled.reopen()
        troubled.machine.write_behind = True
        troubled.machine.apply(entry)
        troubled.reopen()  # It loses the unsaved step.
        assert troubled.machine.apply(entry) == steady.machine.apply(entry)
        steps += 1
    assert steps > 2
    assert largest_inline(troubled) == 5
    assert [troubled.ask(kv.Get(key)).value for key in KEYS] == values
    assert digest_of(troubled.machine._db) == digest_of(steady.machine._db)


@pytest.mark.parametrize("query", [kv.Get("a"), kv.List()])
def test_read_sees_a_key_and_its_value_at_one_moment(feeder, monkeypatch, query):
    enabled(feeder.machine)
    feeder.ok(kv.Put("a", VALUES[-1]))
    expected, read = feeder.ask(query), contents.read

    def overtaken(db, key):
        feeder.ok(kv.Put("a", b"small"))
        return read(db, key)

    monkeypatch.setattr(contents, "read", overtaken)
    assert feeder.ask(query) == expected


def test_state_of_the_first_commits_with_level_7_is_completed(feeders):
    early, whole = filled(feeders, VALUES), filled(feeders, VALUES)
    level7.ACTIONS[0](early.machine._db)
    early.machine._db.execute("UPDATE tallies SET value = 7 WHERE name = ?", (CLUSTER_LEVEL,))
    early.reopen()
    enabled(whole.machine, 7)
    schemas = [{*each.machine._db.execute("SELECT sql FROM sqlite_schema")} for each in (early, whole)]
    assert schemas[0] == schemas[1]
    assert (early.ask(kv.List()), early.due()) == (whole.ask(kv.List()), whole.due())
