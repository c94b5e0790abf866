"""A program with changed code is rejected before it answers or writes."""

import asyncio
import re

import pytest

from raftos.client.replicated import checksum
from raftos.errors import Conflict
from tests.unit.replicated.classes import two_processes
from tests.unit.replicated.shop import BOTH_VERSIONS, REJECTED, SOURCE, edited, load

WITHOUT_SOURCE = f"exec({SOURCE!r})"
OTHER_VERSION_2 = edited("cents + Shop.FEE", "cents + Shop.FEE + 1", BOTH_VERSIONS)


async def pay(shop):
    return await shop.pay("ada", "bob", 1, "")


async def test_line_from_the_error_allows_only_that_edit(tmp_path):
    harmless = edited("cents + Shop.FEE", "Shop.FEE + cents")
    async with two_processes(tmp_path) as (_, one, other):
        old = await one.open("s", load(tmp_path))
        with pytest.raises(Conflict, match=r"\(changed: _with_fee\).*version=2") as raised:
            await other.open("s", load(tmp_path, harmless))
        listed = f"{harmless}    {re.search('__equivalent.*', raised.value.message)[0]}"
        assert await pay(await other.open("s", load(tmp_path, listed))) == 1
        assert await pay(old) == 2
        with pytest.raises(Conflict):
            await other.open("s", load(tmp_path, edited("FEE = 0", "FEE = 1", listed)))
        with pytest.raises(Conflict):
            await other.open("s", load(tmp_path, edited('("1:', '("1:0', listed)))
        with pytest.raises(Conflict):
            await other.show("s", load(tmp_path, harmless))


@pytest.mark.parametrize("is_following", [False, True])
async def test_open_process_is_checked_at_an_upgrade(tmp_path, is_following):
    async with two_processes(tmp_path) as (_, one, other):
        await one.open("s", load(tmp_path))
        wrong = await other.open("s", load(tmp_path, OTHER_VERSION_2))
        await pay(wrong)
        if is_following:
            wrong = other.stale(wrong)
            await other.wait(wrong, timeout_s=1)
        upgraded = await one.upgrade(await one.open("s", load(tmp_path, BOTH_VERSIONS)))
        await asyncio.sleep(1)
        for call in (wrong.report, lambda: pay(wrong), lambda: other.snapshot(wrong)):
            with pytest.raises(Conflict, match="other code than version 2"):
                await call()
        assert (await one.list())[0].last == upgraded.last


async def test_open_process_cannot_append_to_a_new_instance_of_other_code(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        old = await one.open("s", load(tmp_path))
        await other.remove("s")
        await other.open("s", load(tmp_path, REJECTED["bug fix"]))
        with pytest.raises(Conflict, match="changed: pay"):
            await pay(old)
        assert (await one.list())[0].last == 0


async def test_open_process_continues_with_a_new_unprotected_instance(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        shop = await one.open("s", load(tmp_path))
        await other.remove("s")
        await other.open("s", load(tmp_path, WITHOUT_SOURCE))
        assert await pay(shop) == 1


async def test_rewound_upgrade_can_be_repeated_with_other_code(tmp_path):
    async with two_processes(tmp_path) as (_, one, other):
        await one.open("s", load(tmp_path))
        await one.upgrade(await one.open("s", load(tmp_path, OTHER_VERSION_2)))
        await one.rewind(await one.plan_rewind("s", 0))
        assert (await other.upgrade(await other.open("s", load(tmp_path, BOTH_VERSIONS)))).version == 2


async def test_first_writer_gives_a_checksum_that_warns_until_the_upgrade(tmp_path, caplog):
    async with two_processes(tmp_path) as (_, one, other):
        unchecked = await one.open("s", load(tmp_path, WITHOUT_SOURCE))
        await pay(unchecked)
        fixed = await other.open("s", load(tmp_path, REJECTED["bug fix"]))
        await fixed.report()
        assert (await one.list())[0].protection == "none"
        shop = await one.open("s", load(tmp_path, BOTH_VERSIONS))
        await pay(shop)
        assert (await one.list())[0].protection == "warning"
        await pay(fixed)
        await pay(fixed)
        assert caplog.text.count("changed: pay") == 1
        assert await pay(unchecked) == 5
        assert (await one.upgrade(shop)).protection == "conflict"


async def test_checksum_of_a_later_algorithm_only_warns(tmp_path, monkeypatch, caplog):
    async with two_processes(tmp_path) as (_, one, other):
        with monkeypatch.context() as patch:
            patch.setattr(checksum, "ALGORITHM", 2)
            await one.open("s", load(tmp_path))
        assert await pay(await other.open("s", load(tmp_path))) == 1
        assert "is not checked" in caplog.text
