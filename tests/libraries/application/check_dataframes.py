"""Each library writes and reads `raftos://` URLs over and over, while the leader is killed."""

import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import dask.dataframe as dd
import distributed
import duckdb
import fsspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.dataset as ds
import pytest

ROWS = 200_000
FRAME = pd.DataFrame({"n": np.random.default_rng(1).integers(2**40, size=ROWS), "part": np.arange(ROWS) % 4})


def with_pandas(url):
    FRAME.to_parquet(f"{url}/a.parquet")
    pd.read_parquet(f"{url}/a.parquet", columns=["n"]).to_csv(f"{url}/a.csv.gz")
    return pd.read_csv(f"{url}/a.csv.gz").n.sum()


def with_pyarrow(url):
    fs, path = fsspec.url_to_fs(url)
    options = {"filesystem": fs, "format": "parquet", "partitioning": ["part"]}
    for _ in range(2):
        ds.write_dataset(pa.table(FRAME), path, existing_data_behavior="delete_matching", **options)
    return ds.dataset(path, **options).to_table().to_pandas().n.sum()


def with_duckdb(url):
    with duckdb.connect() as db:
        db.register_filesystem(fsspec.filesystem("raftos"))
        for _ in range(2):
            db.from_df(FRAME).to_csv(f"{url}/a.csv")
        db.read_csv(f"{url}/a.csv").to_parquet(f"{url}/parts", partition_by=["part"])
        return db.read_parquet(f"{url}/parts/*/*.parquet").sum("n").fetchall()[0][0]


def with_dask(url):
    dd.from_pandas(FRAME, npartitions=4).to_parquet(url)
    dd.read_parquet(url).to_csv(f"{url}-csv/*.csv")
    return dd.read_csv(f"{url}-csv/*.csv", blocksize="500kB").n.sum().compute()


def survive(cluster, round_trip):
    def kill_leaders():
        for _ in range(2):
            with cluster.client().events("files.written") as writes:
                next(iter(writes))
            cluster.kill(leader := cluster.leader())
            cluster.leader()
            cluster.restart(leader)

    killing = ThreadPoolExecutor().submit(kill_leaders)
    for number in count():
        assert round_trip(f"raftos:///data/{number}") == FRAME.n.sum()
        if killing.done():
            killing.result()
            return


@pytest.mark.parametrize("round_trip", [with_pandas, with_pyarrow, with_duckdb])
def test_library(raftos_cluster, round_trip):
    survive(raftos_cluster, round_trip)


def test_dask_workers(raftos_cluster):
    with distributed.Client(n_workers=2, host="127.0.0.1", dashboard_address=None):
        survive(raftos_cluster, with_dask)


def test_task_uses_its_credential_and_mode_w_still_takes_parquet(raftos_cluster):
    client = raftos_cluster.client()
    with client.files.open("/a.parquet", "w") as file:
        FRAME.to_parquet(file)
    program = "import pandas; pandas.read_parquet('raftos:///a.parquet').to_csv('raftos:///a.csv')"
    for access, state in (("viewer", "failed"), ("user", "succeeded")):
        task = client.tasks.submit([sys.executable, "-c", program], access=access)
        assert client.tasks.wait(task.id, timeout_s="3m").state == state
    assert pd.read_csv("raftos:///a.csv").n.sum() == FRAME.n.sum()
