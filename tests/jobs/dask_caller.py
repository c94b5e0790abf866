"""The programs that test_dask.py runs in an environment with Dask: `dask_caller.py NAME ARG...`."""

import asyncio
import fcntl
import os
import signal
import socket
import ssl
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from itertools import product
from pathlib import Path

import pytest

from raftos import AsyncClient, Client
from raftos.errors import InvalidInput, RaftosError, Unavailable

FEW = {"packages": ["six"], "needs": {"cpu": 100}}


def kill_node(victim, member_pid):
    import dask.dataframe as dd
    import joblib
    import pandas as pd
    from distributed import wait
    from sklearn.datasets import load_digits
    from sklearn.ensemble import RandomForestClassifier
    from sklearn.model_selection import GridSearchCV

    def search():
        grid = {"max_depth": [2, 4, 6, 8], "max_features": [2, 4, 8]}
        found = GridSearchCV(
            RandomForestClassifier(30, random_state=0), grid, cv=3, n_jobs=-1, error_score="raise"
        )
        return found.fit(*load_digits(return_X_y=True)).cv_results_["mean_test_score"].tolist()

    def search_on_dask():
        with joblib.parallel_config(backend="dask"):
            return search()

    frame = pd.DataFrame({"key": [n % 7 for n in range(60_000)], "value": range(60_000)})
    with joblib.parallel_config(backend="sequential"):
        scores = search()
    with Client() as client, ThreadPoolExecutor(1) as pool:
        for part in range(12):
            client.files.put(f"/lake/{part}.csv", frame[part::12].to_csv(index=False).encode())
        with client.dask(workers=3, scheduler_where={"node": "n1"}) as cluster:
            places = cluster.run(lambda: (os.environ["RAFTOS_TASK_NODE"], os.getppid(), os.getpid()))
            [(address, pids)] = [(at, pids) for at, (node, *pids) in places.items() if node == victim]
            keys = client.access.s3_keys()
            s3 = {"key": keys.access_key, "secret": keys.secret_key, "endpoint_url": keys.endpoint}
            wait(stored := dd.read_csv("s3://lake/*.csv", storage_options=s3).persist())
            assert cluster.has_what()[address]
            scattered = cluster.scatter(list(range(9)))
            searching = pool.submit(search_on_dask)
            while not any("fit_and_score" in str(key) for key in cluster.processing()[address]):
                assert not searching.done(), searching.result()
            for pid in (int(member_pid), *pids):
                os.kill(pid, signal.SIGKILL)
            assert searching.result(240) == scores
            assert (
                stored.groupby("key").value.sum().compute().to_dict()
                == frame.groupby("key").value.sum().to_dict()
            )
            assert address not in cluster.nthreads()
            assert cluster.gather(scattered) == list(range(9))


class Fatal:
    """Kills the first worker that receives it, at the moment when worker number `count` does."""

    def __init__(self, directory, count):
        self.directory, self.count = directory, count

    def __setstate__(self, state):
        vars(self).update(state)
        with Path(self.directory, "receivers").open("a+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            print(os.getpid(), file=file, flush=True)
            file.seek(0)
            receivers = file.readlines()
        if len(receivers) == self.count:
            os.kill(int(receivers[0]), signal.SIGKILL)
            time.sleep(1)  # The scheduler learns of the loss before it learns of this copy.


class Lethal:
    """Kills every worker that receives it, as a value above the memory limit does."""

    def __reduce__(self):
        return os._exit, (1,)


class Slow:
    def __reduce__(self):
        return time.sleep, (0.5,)


def scatter():
    with Client() as client, client.dask(3, **FEW) as cluster:

        def holders(futures):
            return [set(each) for each in cluster.who_has(futures).values()]

        for count, broadcast in product((2, 1), (False, True)):
            before = set(cluster.run(os.getpid).values())
            with tempfile.TemporaryDirectory() as directory:
                future = cluster.scatter(Fatal(directory, count), hash=False, broadcast=broadcast)
                assert cluster.submit(getattr, future, "count").result(60) == count
                assert len(holders([future])[0]) >= 2
            cluster.wait_for_workers(3, 120)
            assert len(before - set(cluster.run(os.getpid).values())) == 1
        before = set(cluster.run(os.getpid).values())
        with pytest.raises(OSError, match="memory"):
            cluster.scatter(Lethal(), hash=False)
        cluster.wait_for_workers(3, 120)
        assert len(before - set(cluster.run(os.getpid).values())) == 2
        workers = [*cluster.nthreads()]
        spread = holders(cluster.scatter(list(range(6)), hash=False))
        assert [len(each) for each in spread] == [2] * 6
        assert Counter(worker for each in spread for worker in each) == dict.fromkeys(workers, 4)
        assert holders(cluster.scatter(["all"], broadcast=True)) == [set(workers)]
        assert holders(cluster.scatter(["one"], workers=workers[0])) == [{workers[0]}]
        with pytest.raises(Exception, match="TypeError"):
            cluster.scatter({"readable": 1, "unreadable": Fatal(None, 0)})
        with ThreadPoolExecutor(1) as pool:
            earlier = cluster.scatter({"again": Slow()}, broadcast=True)["again"]
            sending = pool.submit(cluster.scatter, {"again": Slow()})
            time.sleep(0.7)
            earlier.release()  # Between the two copies.
            again = sending.result(60)["again"]
        assert cluster.submit(str, again).result(60) == "None"
        stored = cluster.run(lambda dask_worker: list(dask_worker.data)).values()
        counts = Counter(key for keys in stored for key in keys)
        assert counts["readable"] == 0
        assert counts["again"] == 3


def in_process(name):
    """Runs a check on four workers with two addresses. The members of a test cluster share one address."""
    import distributed

    from raftos.bundled.scripts.dask_node import ReplicatingScheduler

    async def main():
        async with AsyncExitStack() as stack:
            start, local = stack.enter_async_context, {"dashboard_address": "127.0.0.1:0"}
            scheduler = await start(ReplicatingScheduler(host="127.0.0.1", dashboard=False, **local))
            workers = [
                await start(distributed.Worker(scheduler.address, host=host, nthreads=1, **local))
                for host in ("127.0.0.1", "127.0.0.2") * 2
            ]
            cluster = await start(distributed.Client(scheduler.address, asynchronous=True))
            await asyncio.wait_for(globals()[name](cluster, scheduler, workers), 60)

    asyncio.run(main())


async def copies_on_two_hosts(cluster, scheduler, _workers):
    for future in await cluster.scatter(list(range(12))):
        hosts = sorted(worker.host for worker in scheduler.tasks[future.key].who_has)
        assert hosts == ["127.0.0.1", "127.0.0.2"]


async def overlapping_scatters(cluster, scheduler, workers):
    """A second scatter of a key begins, ends and is released while the first one waits for a reply."""
    stored, released, only = asyncio.Event(), asyncio.Event(), workers[0]

    async def reply_late(data):
        reply = only.update_data(data)
        if not stored.is_set():
            stored.set()
            await released.wait()
        return reply

    only.handlers["update_data"] = reply_late
    first = asyncio.create_task(cluster.scatter({"x": 7}, workers=only.address))
    await stored.wait()
    (await cluster.scatter({"x": 7}, workers=only.address))["x"].release()
    await asyncio.sleep(0.5)
    released.set()
    future = (await first)["x"]
    assert only.data.get("x") == 7
    future.release()
    while scheduler.tasks or only.data:  # noqa: ASYNC110 - Dask has no event for this.
        await asyncio.sleep(0.05)


async def broadcast_loses_all_copies(cluster, scheduler, _workers):
    async def lose_holders(_address, who_has):
        for address in who_has["x"]:
            await scheduler.remove_worker(address, stimulus_id="test")

    scheduler.gather_on_worker = lose_holders
    with pytest.raises(OSError, match="workers were lost"):
        await cluster.scatter({"x": 1, "y": 2}, broadcast=True)
    assert not scheduler.tasks


def versions_and_tls():
    async def main():
        async with AsyncClient() as client, client.dask(1, threads=2, project="app", **FEW) as cluster:
            found = await cluster.submit(lambda: (__import__("six").__version__, __import__("own").VALUE))
            assert (found, [*(await cluster.nthreads()).values()]) == (("1.15.0", 7), [2])
            for address in (cluster.scheduler.address, *await cluster.nthreads()):
                with pytest.raises((ssl.SSLError, ConnectionError)):
                    await asyncio.to_thread(read_without_certificate, address)

    asyncio.run(main())


def raftos_urls():
    import dask.dataframe as dd

    packages = ["pyarrow", "raftos-cluster"]
    with Client() as client, client.dask(1, packages=packages, access="user", cpu=0.1, lease_s="1m"):
        client.files.put("/in/a.csv", b"n\n1\n2\n")
        dd.read_csv("raftos:///in/*.csv").to_parquet("raftos:///out")
        assert dd.read_parquet("raftos:///out").n.sum().compute() == 3


def read_without_certificate(address):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    host, port = address.removeprefix("tls://").split(":")
    with socket.create_connection((host, int(port)), 30) as plain, context.wrap_socket(plain) as connection:
        if not connection.recv(1):
            raise ConnectionError("closed")


def hold():
    with Client() as client, client.dask(5, packages=[], lease_s=10) as cluster:
        time.sleep(12)
        print(cluster.submit(sum, [1, 2]).result(), len(cluster.nthreads()), flush=True)
        time.sleep(600)


def errors():
    with Client() as client:
        for error, text, options in (
            (InvalidInput, "workers", {"workers": 0}),
            (InvalidInput, "six", {"packages": ["six>=1.16"]}),
            (Unavailable, "disk=typo", {**FEW, "where": {"disk": "typo"}, "timeout_s": 10}),
            (RaftosError, "broken", {**FEW, "project": "broken"}),
        ):
            with pytest.raises(error, match=text), client.dask(**options):
                pass


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
