"""`raftos replicated` inspects and repairs an instance."""

import json
import sys

import pytest

from raftos import Client
from raftos.errors import NotFound
from tests.unit.replicated.classes import Guest, Seats
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def seats(cluster):
    """An instance with a snapshot after record 2, and a booking as record 3."""
    with Client() as client:
        handle = client.replicated.open("shop/seats", Seats)
        handle.seat(1, guests=[Guest("ada")])
        handle.write(b"\xff")
        client.replicated.snapshot(handle)
        handle.book("12A")
        wait_until("the booking is sealed", lambda: client.replicated.list("shop/seats")[0].seal.number == 3)
        yield handle


def test_ls_and_show_say_how_old_the_snapshot_is(raftos, seats):
    row = raftos("replicated", "ls", "shop/").stdout.splitlines()[-1]
    assert row.split()[:6] == ["shop/seats", "1", "0", "2", "3", "3"]
    shown = raftos("replicated", "show", "shop/seats")
    rows = {'[1, "A"]': [{"name": "ada", "meals": []}]}
    assert json.loads(shown.stdout) == {"taken": {}, "rows": rows, "note": "/w=="}
    assert "the last record is 3" in shown.stderr


def test_rewind_lists_the_calls_and_drops_them_only_with_consent(raftos, seats):
    rewind = ("replicated", "rewind", "shop/seats", "--to")
    assert '["book", "12A", "ada"]' in raftos(*rewind, "2", "--dry-run", "--yes").stdout
    assert raftos(*rewind, "2").exit_code != 0
    assert "from 0 to 3" in raftos(*rewind, "4", "--yes").stderr
    assert seats.get("taken") == {"12A": "ada"}
    assert raftos(*rewind, "2", "--yes").exit_code == 0
    assert seats.get("taken") == {}


def test_rm_needs_consent(raftos, seats):
    assert raftos("replicated", "rm", "shop/seats").exit_code != 0
    assert raftos("replicated", "rm", "shop/seats", "--yes").exit_code == 0
    with pytest.raises(NotFound):
        seats.book("1")


def test_status_warns_readers_of_an_overdue_snapshot(raftos, seats):
    for _ in range(6):
        seats.book("12A", "x" * 200_000)
    assert "SNAPSHOT_OVERDUE" not in raftos("status").stderr
    seats.misbehave("tuple")
    for _ in range(6):
        seats.book("12A", "x" * 200_000)
    checked = raftos("status", "--check")
    assert "Warning: SNAPSHOT_OVERDUE" in checked.stderr
    assert "'shop/seats'" in checked.stderr
    assert checked.exit_code == 0
    with Client() as admin:
        admin.access.set_policy("other", read=["kv:other/"])
        token = admin.access.create_token("user", name="bot", policies=["other"]).token
        with Client(token=token) as restricted:
            assert "shop/seats" not in str(restricted.status().warnings)
        handle = admin.replicated.open("shop/seats", Seats)
        handle.write(None)
        admin.replicated.snapshot(handle)
    assert "SNAPSHOT_OVERDUE" not in raftos("status").stderr


def test_show_prints_the_current_state_given_the_class(raftos, seats, tmp_path, monkeypatch):
    (tmp_path / "noisy_shop.py").write_text(f"from {Seats.__module__} import Seats\nprint('imported')\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    show = ("replicated", "show", "--class")
    assert json.loads(raftos(*show, "noisy_shop:Seats", "shop/seats").stdout)["taken"] == {"12A": "ada"}
    seats.misbehave("object")
    assert "<object" in raftos(*show, "noisy_shop:Seats", "shop/seats").stdout
    assert raftos(*show, "noisy_shop:Seats", "missing").exit_code == NotFound.exit_code
    assert "cannot import" in raftos(*show, "noisy_shop:Typo", "shop/seats").stderr
    assert "not a subclass" in raftos(*show, "noisy_shop", "shop/seats").stderr
    assert "other fields" in raftos(*show, "raftos:WorkQueue", "shop/seats").stderr
