"""An append brings the records that its caller has missed, in the same request."""

from unittest.mock import patch

import pytest

from raftos.client.http.batcher import Batcher
from raftos.state.domains import kv
from raftos.state.domains.replicated import LogRecords, ReadRecords, queries
from tests.unit.api.restricted import client_of
from tests.unit.replicated.classes import Seats, trim, two_processes


async def test_call_beside_another_writer_makes_one_request(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        first = await one.open("s", Seats)
        second = await other.open("s", Seats)
        for handle in (first, second, first):  # Each misses a record, and so learns of the other.
            await handle.book("front")
        with patch.object(Batcher, "_request", autospec=True, side_effect=Batcher._request) as requests:
            for seat in map(str, range(20)):
                assert await first.book(seat, "ada")
                assert not await second.book(seat, "bob")
        assert requests.call_count == 40


async def test_sole_writer_attaches_no_read(tmp_path):
    async with two_processes(tmp_path) as (_, one, _):
        seats = await one.open("s", Seats)
        with patch.object(Batcher, "query") as query:
            await seats.book("1")
        query.assert_not_called()


async def test_attached_read_does_not_count_towards_a_rate(tmp_path):
    async with two_processes(tmp_path) as (api, one, _), client_of(api) as admin:
        unlimited = await one.open("s", Seats)
        await admin.access.set_policy("slow", write=["kv:s"], rate=1_000)
        token = (await admin.access.create_token("user", policies=["slow"])).token
        async with client_of(api, token) as client:
            limited = await client.replicated.open("s", Seats)
            await unlimited.book("1")
            await limited.book("2")
            await unlimited.book("3")
            with patch.object(api.member.rate_limiter, "charge") as charge:
                await limited.book("4")
        assert sum(call.args[1] for call in charge.call_args_list) == 1


@pytest.mark.parametrize("gap", ["over the limit", "trimmed", "rewound"])
async def test_call_catches_up_if_the_attached_records_do_not_suffice(tmp_path, monkeypatch, gap):
    async with two_processes(tmp_path) as (api, one, other):
        idle = await one.open("s", Seats)
        busy = await other.open("s", Seats)
        await busy.book("0")
        await idle.book("0")
        if gap == "rewound":
            await other.rewind(await other.plan_rewind("s", 0))
        for seat in "123":
            await busy.book(seat)
        if gap == "trimmed":
            await other.snapshot(busy)
            await trim(api)
        if gap == "over the limit":
            monkeypatch.setattr(queries, "MAX_ROWS", 2)
        assert not await idle.book("1", "bob")


async def test_attached_read_needs_its_own_grant(tmp_path):
    async with two_processes(tmp_path) as (api, one, _), client_of(api) as admin:
        await (await one.open("private", Seats)).book("1")
        await admin.access.set_policy("own", write=["kv:own"])
        token = (await admin.access.create_token("user", policies=["own"])).token
        async with client_of(api, token) as client:
            core = client.replicated._core
            _, page = await core.command_and_read(
                kv.Put("own", b""), bytes, ReadRecords("private"), LogRecords
            )
            assert page is None
