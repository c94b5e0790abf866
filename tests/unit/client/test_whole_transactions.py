"""No reader of many keys sees half a transaction."""

import asyncio
import json
import random

import pytest

from raftos import AsyncClient, Client
from raftos.client.events import EventSource
from raftos.client.kv import AsyncKv
from raftos.state.domains.kv import Put, TxnDelete, TxnPut
from raftos_cli.kv import watch
from tests.unit.cli.conftest import raftos as raftos
from tests.unit.client.mirror_faults import lose_member
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("cluster")


@pytest.mark.slow
async def test_mirror_that_catches_up_shows_only_whole_transfers(monkeypatch):
    balances = {f"b/{number}": 100 for number in range(30)}
    draw = random.Random(1)
    totals = set()
    is_back = asyncio.Event()
    connect = EventSource._connect

    def writes(keys):
        return [TxnPut(key, b"%30000d" % balances[key]) for key in keys]

    async def connect_later(source):
        await is_back.wait()
        await connect(source)

    async with AsyncClient() as client:
        await client.kv.txn(writes=writes(balances))
        mirror = await client.kv.mirror("b/", on_change=lambda *_: totals.add(sum(map(int, mirror.values()))))
        monkeypatch.setattr(EventSource, "_connect", connect_later)
        lose_member(mirror)
        for amount in range(1, 60):
            debit, credit = draw.sample(list(balances), 2)
            balances[debit] -= amount
            balances[credit] += amount
            await client.kv.txn(writes=writes([debit, credit]))
        is_back.set()
        await until(lambda: {key: int(value) for key, value in mirror.items()} == balances)
    assert totals == {3_000}


def test_export_includes_a_transaction_between_its_pages_whole(raftos, tmp_path, monkeypatch):
    page = AsyncKv.page

    async def page_then_write(kv, *arguments, **options):
        found = await page(kv, *arguments, **options)
        value = b"between" if found.cursor else b"after"
        await kv.txn(writes=[TxnPut("k/0000", value, ttl_ms=60_000), TxnPut("k/1000", value)])
        if found.cursor:
            await kv.txn(writes=[TxnDelete("k/0001"), TxnDelete("k/1001")])
        return found

    with Client() as client:
        client.batch([Put(f"k/{number:04}", b"old") for number in range(1_002)])
    monkeypatch.setattr(AsyncKv, "page", page_then_write)
    assert raftos("kv", "export", str(tmp_path / "out"), "--format", "jsonl").exit_code == 0
    first, *others, last = map(json.loads, (tmp_path / "out").read_text().splitlines())
    assert first["value"] == "after"
    assert last["value"] == "after"
    assert len(others) == 998
    assert first.keys() > last.keys()  # Its time to live.


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("--since=0", "a false,b true,c false,d true,"),
        ("--initial", "a false,b false,c false,d true,"),
    ],
)
def test_command_of_a_watch_learns_which_change_completes_a_revision(
    raftos, tmp_path, monkeypatch, option, expected
):
    """The first value of `d` is gone, so `c` completes nothing."""
    run = watch._run

    def run_until_the_end(invocation, words, change, **options):
        run(invocation, words, change, **options)
        if change.value == b"end":
            raise SystemExit

    with Client() as client:
        client.kv.txn(writes=[TxnPut("a", b"1"), TxnPut("b", b"1")])
        client.kv.txn(writes=[TxnPut("d", b"1"), TxnPut("c", b"1")])
        client.kv.put("d", b"end")
    monkeypatch.setattr(watch, "_run", run_until_the_end)
    script = f'printf "$RAFTOS_KEY $RAFTOS_LAST," >>{tmp_path}/seen'
    raftos("kv", "watch", "--all", option, "--", "sh", "-c", script)
    assert (tmp_path / "seen").read_text() == expected
