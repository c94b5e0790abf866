"""A FastAPI application that counts requests, and its tests."""

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from raftos import AsyncClient, to_dict
from raftos.errors import InvalidInput, Unavailable
from raftos.testing import Cluster


@asynccontextmanager
async def lifespan(app):
    async with AsyncClient(timeout_s="1m") as app.state.raftos:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/visits")
async def visit():
    return await app.state.raftos.kv.increment("visits")


@app.get("/visits")
async def visits():
    return to_dict(await app.state.raftos.kv.get("visits"))


@pytest.mark.parametrize(("fault", "repair"), [("kill", "restart"), ("pause", "resume")])
def test_every_request_counts_once(raftos_cluster, fault, repair):
    def post(number):
        if number == 100:
            getattr(raftos_cluster, fault)(leader)
        return http.post("/visits").json()

    with TestClient(app) as http, ThreadPoolExecutor(16) as pool:
        for before in (0, 400):
            leader = raftos_cluster.leader()
            assert sorted(pool.map(post, range(400))) == list(range(before + 1, before + 401))
            assert raftos_cluster.leader() != leader
            getattr(raftos_cluster, repair)(leader)
        assert http.get("/visits").json()["value"] == "800"


def processes_in(home):
    return [each for each in psutil.process_iter(["cmdline"]) if home in str(each.info["cmdline"])]


def test_whole_cluster_restarts_and_leaves_nothing():
    before = dict(os.environ)
    with Cluster() as cluster:
        assert os.environ.setdefault("RAFTOS_ENDPOINTS", "as load_dotenv does") == ""
        client, home = cluster.client(timeout_s=60), os.environ["RAFTOS_HOME"]
        assert [each.state for each in client.tasks.map(["echo", "{}"], range(2))] == ["succeeded"] * 2
        client.tasks.submit(["sh", "-c", "sleep 600; true", home])
        client.kv.put("k", "v")
        for member in cluster.members:
            cluster.kill(member)
        with pytest.raises(Unavailable):
            cluster.client(timeout_s=0.2).kv.get("k")
        with pytest.raises(InvalidInput, match="n4"):
            cluster.kill("n4")
        for member in cluster.members:
            cluster.restart(member)
        assert client.kv.get("k").value == b"v"
        cluster.pause("n1")
    assert dict(os.environ) == before
    assert not Path(home).exists()
    assert processes_in(home) == []


def test_members_stop_when_the_test_process_is_killed():
    program = (
        "import os, raftos.testing as t\nwith t.Cluster(1): print(os.environ['RAFTOS_HOME']); os._exit(0)"
    )
    home = subprocess.check_output([sys.executable, "-uc", program], text=True).strip()
    deadline = time.monotonic() + 60
    while Path(home).exists() or processes_in(home):
        assert time.monotonic() < deadline
        time.sleep(0.2)
