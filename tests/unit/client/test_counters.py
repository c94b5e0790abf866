"""`kv.increment`, `kv.update` and `expect_revision`."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner

from raftos import AsyncClient, Client
from raftos.errors import Conflict, InvalidInput
from raftos_cli.main import root


@pytest.fixture
def kv(cluster):
    with Client() as client:
        yield client.kv


async def test_concurrent_increments_each_get_their_own_number(cluster):
    async with AsyncClient() as client:
        numbers = await asyncio.gather(*(client.kv.increment("n") for _ in range(300)))
        assert sorted(numbers) == list(range(1, 301))
        assert await client.kv.increment("n", by=-301) == -1
        assert await client.kv.get_json("n") == -1


def test_increment_keeps_the_expiry(kv):
    kv.put("n", "\ufeff41\r\n", ttl_s="1h")
    expires_ms = kv.get("n").expires_ms
    assert [kv.increment("n"), kv.increment("n")] == [42, 43]
    assert kv.get("n").expires_ms == pytest.approx(expires_ms, abs=1000)


def test_rejected_increment_changes_nothing(kv):
    texts = ("", "x", "1.0", "1_0", "\u0661", "9" * 5000, str(2**63 - 1))
    for value, by in (*((text, 1) for text in texts), (str(-(2**63)), -1), (str(2**63), -1)):
        written = kv.put("n", value)
        with pytest.raises(Conflict):
            kv.increment("n", by)
        assert kv.get("n").revision == written.revision
    for by in (2**63, 1.5, "1", None, True):
        with pytest.raises(InvalidInput, match="by"):
            kv.increment("new", by)
    with pytest.raises(InvalidInput):
        kv.increment("lock/n")
    assert kv.get("new", default=None) is None


def test_expect_revision_detects_a_recreated_key(kv):
    first = kv.put("k", "a")
    kv.delete("k")
    second = kv.put("k", "b")
    with pytest.raises(Conflict):
        kv.put_json("k", "c", expect_revision=first.revision)
    assert kv.put("k", "c", expect_revision=second.revision).version == 2


def test_concurrent_updates_lose_nothing(kv):
    with ThreadPoolExecutor(8) as pool:
        results = pool.map(lambda _: kv.update("k", lambda old: (old or b"") + b"x"), range(24))
        assert sorted(map(len, results)) == list(range(1, 25))


def test_update_gives_up_at_its_timeout(kv):
    with pytest.raises(Conflict, match="kept changing"):
        kv.update("k", lambda _: kv.put("k", "theirs") and "mine", timeout_s=0.05)
    assert kv.get("k").value == b"theirs"


async def test_update_repeats_after_the_key_was_recreated(cluster):
    async def exclaim(old):
        if old == b"a":
            await client.kv.delete("k")
            await client.kv.put("k", "b")
        return old + b"!"

    async with AsyncClient() as client:
        await client.kv.put("k", "a")
        assert await client.kv.update("k", exclaim) == b"b!"


def test_commands(kv):
    assert CliRunner().invoke(root, ["kv", "increment", "n", "--by", "-3"]).output == "-3\n"
    put = ["kv", "put", "n", "0", "--expect-revision", str(kv.get("n").revision)]
    assert [CliRunner().invoke(root, put).exit_code for _ in range(2)] == [0, 4]


def test_ttl_applies_only_to_a_key_that_the_increment_creates(kv):
    kv.put("permanent", "1")
    kv.put("reference", "", ttl_s="1h")
    assert CliRunner().invoke(root, ["kv", "increment", "n", "--ttl", "1h"]).output == "1\n"
    assert [kv.increment(key, ttl_s="9h") for key in ("n", "permanent")] == [2, 2]
    assert kv.get("n").expires_ms == pytest.approx(kv.get("reference").expires_ms, abs=600_000)
    assert kv.get("permanent").expires_ms is None
    with pytest.raises(InvalidInput):
        kv.increment("n", ttl_s=0)
