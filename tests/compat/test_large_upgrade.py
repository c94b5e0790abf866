"""A 0.5.0 cluster with 1 GB of mixed values is upgraded. While they move, clients write and a member dies."""

import asyncio
import random
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from raftos import AsyncClient, Client
from raftos.levels import LEVEL
from raftos.state.db_files import current_file
from raftos.state.digest import digest_of
from tests.compat.releases import CURRENT, build
from tests.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1500)]

SIZES = (0, 20, 256, 801, 2_048, 2_048, 9_000, 65_536, 65_536, 500_000, 2**20)
COUNT = len(SIZES) * (10**9 // sum(SIZES) + 1)


def value_of(number, version):
    return random.Random(number << 8 | version).randbytes(SIZES[(number + version) % len(SIZES)])


async def fill():
    async with AsyncClient(timeout_s=60) as client:
        for start in range(0, COUNT, len(SIZES)):
            numbers = range(start, start + len(SIZES))
            await asyncio.gather(*(client.kv.put(f"k/{n}", value_of(n, 1)) for n in numbers))


def keep_writing(versions, done):
    rng = random.Random(0)
    with Client(timeout_s=60) as client:
        while not done.wait(0.05):
            n = rng.randrange(COUNT)
            client.kv.put(f"k/{n}", value_of(n, versions[n] + 1), expect_version=versions[n])
            versions[n] += 1


def read_states(home, read):
    for folder in sorted(home.glob("dev/data/n*/**/state")):
        with closing(sqlite3.connect(f"file:{current_file(folder)}?mode=ro", uri=True)) as db:
            db.execute("BEGIN")
            yield read(db)


def select(home, statement):
    return list(read_states(home, lambda db: db.execute(statement).fetchone()[0]))


def test_no_value_and_no_short_lock_is_lost(tmp_path, monkeypatch):
    old, home = build("719f4e1", tmp_path / "release"), tmp_path / "home"
    monkeypatch.setenv("RAFTOS_HOME", str(home))
    versions, done = [1] * COUNT, threading.Event()

    def restart(name):
        CURRENT.cli("dev", "restart", name[1:], "--timeout", "120", home=home, timeout_s=150)

    try:
        old.cli("dev", "start", "--detach", home=home)
        asyncio.run(fill())
        old.cli("dev", "stop", home=home)
        CURRENT.cli("dev", "start", "--detach", "--timeout", "120", home=home, timeout_s=150)
        with Client(timeout_s=60) as client, ThreadPoolExecutor() as pool:
            writing = pool.submit(keep_writing, versions, done)
            try:
                with client.lock("short", ttl_s=5) as held:
                    wait_until("the level is enabled", lambda: client.status().level == LEVEL, 120)
                    done.wait(10)
                    assert select(home, "SELECT count(*) FROM kv_unmoved") == [1, 1, 1]
                    victim = next(node.name for node in client.status().nodes if node.role == "follower")
                    CURRENT.cli("dev", "kill", victim[1:], home=home)
                    restart(victim)
                    while any(select(home, "SELECT count(*) FROM kv_unmoved")):
                        assert not done.wait(2)
                    assert client.kv.get("lock/short").revision == held.token
            finally:
                done.set()
            writing.result()
            assert [
                n for n in range(COUNT) if client.kv.get(f"k/{n}").value != value_of(n, versions[n])
            ] == []
        assert select(home, "SELECT max(length(value)) FROM kv") == [256] * 3
        assert len(set(read_states(home, digest_of))) == 1
    finally:
        CURRENT.cli("dev", "stop", home=home, check=False)
