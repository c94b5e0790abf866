"""Acquiring, renewing and releasing locks in the state machine."""

from __future__ import annotations

import pytest

from raftos.state.command import Command, Ok, Rejected
from raftos.state.domains import kv, quota
from raftos.state.features import required_level
from raftos.state.tally import STATE_BYTES
from tests.unit.enabling import enabled
from tests.unit.state.feeder import START_MS, Feeder

TTL_MS = 1_000


def lock(name: str = "a") -> kv.Lock:
    return kv.Lock(name, b"me", TTL_MS)


def test_lock_has_one_holder_until_it_expires(feeder: Feeder) -> None:
    """The next holder gets a greater token, and the old token can neither renew nor release."""
    assert feeder.ok(lock()) == {"name": "a", "token": 1, "expires_ms": START_MS + TTL_MS}
    assert feeder.do(lock()) == [Rejected("conflict", "lock 'a' is held with token 1")]
    feeder.now_ms += TTL_MS - 1
    assert feeder.ok(kv.Renew("a", 1, TTL_MS))["expires_ms"] == feeder.now_ms + TTL_MS
    assert feeder.due(START_MS + TTL_MS) == []
    feeder.now_ms += TTL_MS
    feeder.do(*feeder.due())
    token = feeder.ok(lock())["token"]
    assert token > 1
    for late in (kv.Renew("a", 1, TTL_MS), kv.Unlock("a", 1)):
        assert feeder.do(late) == [Rejected("conflict", f"lock 'a' is held with token {token}")]
    feeder.ok(kv.Unlock("a", token))
    for late in (kv.Renew("a", token, TTL_MS), kv.Unlock("a", token)):
        [rejected] = feeder.do(late)
        assert isinstance(rejected, Rejected)
        assert rejected.code == "not_found"


WRITES: list[Command] = [
    kv.Put("lock/a", b""),
    kv.Delete("lock/a"),
    kv.Touch("lock/a", 1),
    kv.DeletePrefix("lock/"),
    kv.DeletePrefix("lock/a"),
    kv.Txn((kv.TxnPut("lock/a", b""),)),
    kv.Txn((kv.TxnDelete("lock/a"),)),
]


@pytest.mark.parametrize("command", WRITES, ids=repr)
def test_key_commands_write_locks_from_level_3(feeder: Feeder, command: Command) -> None:
    feeder.ok(lock())
    assert required_level(command) == 3
    assert feeder.do(command)[0].code == "invalid"
    before = feeder.rows()["kv"]
    enabled(feeder.machine)
    feeder.ok(command)
    assert feeder.rows()["kv"] != before


def test_a_put_and_a_lock_exclude_each_other(feeder: Feeder) -> None:
    enabled(feeder.machine)
    put = kv.Put("lock/a", b"old client", expect_version=0, ttl_ms=TTL_MS)
    token = feeder.ok(put)["revision"]
    assert feeder.do(lock())[0].code == "conflict"
    feeder.ok(kv.Delete("lock/a", expect_revision=token))
    feeder.ok(lock())
    assert feeder.do(put)[0].code == "conflict"


@pytest.mark.parametrize("prefix", ["", "l", "lock"])
def test_prefix_list_and_delete_skip_locks(feeder: Feeder, prefix: str) -> None:
    keys = ["lock", "lock.", "lock0", "locks"]
    feeder.do(*(kv.Put(key, b"") for key in keys), lock("a"), lock("b"))
    first = feeder.ask(kv.List(prefix, limit=2))
    rest = feeder.ask(kv.List(prefix, cursor=first.cursor))
    assert [item.key for item in (*first.items, *rest.items)] == keys
    assert [item.key for item in feeder.ask(kv.List("lock/")).items] == ["lock/a", "lock/b"]
    assert feeder.ok(kv.DeletePrefix(prefix, limit=3)) == {"deleted": 3, "more": True}
    assert feeder.ok(kv.DeletePrefix(prefix)) == {"deleted": 1, "more": False}
    assert feeder.machine.tallies["kv.locks"] == 2


def test_lock_can_be_acquired_while_the_state_is_full(feeder: Feeder) -> None:
    """A client may need a lock to free space, so only the lock quota limits locks."""
    feeder.do(kv.Put("a", b""), quota.Set(STATE_BYTES, 1), quota.Set("kv.keys", 1), quota.Set("kv.locks", 1))
    assert isinstance(feeder.do(kv.Put("b", b""))[0], Rejected)
    feeder.ok(lock())
    [rejected] = feeder.do(lock("b"))
    assert isinstance(rejected, Rejected)
    assert rejected.code == "limit_reached"


def test_transaction_compares_lock_tokens_and_values(feeder: Feeder) -> None:
    feeder.do(lock(), kv.Put("a", b"on"))
    writes = (kv.TxnPut("b", b""),)
    for compare, should_succeed in (
        (kv.Compare("lock/a", revision=1), True),
        (kv.Compare("lock/a", revision=2), False),
        (kv.Compare("a", value=b"on"), True),
        (kv.Compare("a", value=b"off"), False),
        (kv.Compare("missing", value=b""), False),
        (kv.Compare("a", version=1, value=b"on"), True),
    ):
        [result] = feeder.do(kv.Txn(writes, (compare,)))
        assert isinstance(result, Ok) is should_succeed, compare
