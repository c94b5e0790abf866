"""The secrets domain: races between writes and key rotation, quotas and paging."""

import sqlite3
from contextlib import closing

import pytest

from raftos.state import tally
from raftos.state.domain import Context
from raftos.state.domains.secrets import COUNT, AddKey, DropKeys, List, Reencrypt, Remove, Store
from raftos.state.domains.secrets.domain import DOMAIN, list_secrets, stored, wrapped_keys
from raftos.state.migrations import level4

WRAPPED = {"fingerprint": b"key"}


@pytest.fixture
def db():
    with closing(sqlite3.connect(":memory:")) as opened:
        opened.executescript(";".join((tally.SCHEMA, *level4.SECRETS)))
        yield opened


@pytest.fixture
def apply(db):
    context = Context(db, [], tally.Tallies(db, DOMAIN.tallies), 0, 0)
    context.most[COUNT] = 3

    def run(command):
        context.revision += 1
        result = DOMAIN.commands[type(command)](db, command, context)
        assert not list(DOMAIN.check(db))
        assert context.counts[tally.STATE_BYTES] == DOMAIN.kept_bytes(db)
        return getattr(result, "code", "ok")

    run(AddKey("old", WRAPPED, None))
    return run


def test_only_one_of_two_first_keys_is_added(apply):
    assert apply(AddKey("other", WRAPPED, None)) == "conflict"


def test_write_during_rotation_is_neither_undone_nor_left_without_its_key(db, apply):
    apply(Store("a", "old", b"1", b"one"))
    apply(AddKey("new", WRAPPED, "old"))
    apply(concurrent := Store("a", "old", b"2", b"two"))
    apply(Reencrypt("a", "new", b"1", b"ONE"))
    apply(DropKeys())
    assert stored(db, "a") == concurrent
    assert wrapped_keys(db).keys() == {"old", "new"}
    apply(Reencrypt("a", "new", b"2", b"TWO"))
    apply(DropKeys())
    assert apply(concurrent) == "conflict"
    assert stored(db, "a").ciphertext == b"TWO"


def test_quota_allows_replacing_and_deleting(apply):
    assert [apply(Store(name, "old", b"", b"x")) for name in "abcad"] == [*["ok"] * 4, "limit_reached"]
    apply(Remove("a"))
    assert apply(Store("d", "old", b"", b"x")) == "ok"


def test_pages_skip_names_outside_the_prefixes(db, apply):
    for name in ("a\U0010ffff", "b", "c"):
        apply(Store(name, "old", b"", b"x"))
    pages = [list_secrets(db, List(after=after, limit=1), ["a", "c"]) for after in ("", "a\U0010ffff")]
    assert [(page.items[0].name, page.more) for page in pages] == [("a\U0010ffff", True), ("c", False)]
