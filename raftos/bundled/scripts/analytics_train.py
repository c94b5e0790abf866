# /// script
# requires-python = ">=3.11,<3.14"
# dependencies = [
#     "lightgbm==4.7.0",
#     "dask[array,dataframe,distributed]==2026.11.0",
#     "scikit-learn==1.9.1",
#     "cryptography==51.0.1",
#     "matplotlib==3.11.2",
# ]
# ///
"""Train LightGBM on a Dask cluster with one worker per task, and score it on a held-out fifth of the rows."""

import argparse
import asyncio
import json
import logging
import os
import sys
from contextlib import redirect_stdout
from typing import Any

import dask.array as da
import lightgbm
import numpy as np
from distributed import Client, Scheduler, Worker
from sklearn.metrics import accuracy_score, r2_score

from raftos.bundled.dask_tls import security_of
from raftos.bundled.report import between, output, plot, run_job
from raftos.bundled.table import Dataset, Table, table_parser

START_S = 900
"""Other ranks may still be installing their libraries."""


def spread(client: Client, array: np.ndarray, parts: dict[str, np.ndarray]) -> da.Array:
    """A Dask array with the given rows on each worker."""
    blocks = []
    for worker, rows in parts.items():
        block = client.scatter(array[rows], workers=[worker], hash=False)
        blocks.append(da.from_delayed(block, array[rows].shape, array.dtype))
    return da.concatenate(blocks)


def train(address: str, data: Dataset, trees: int, size: int) -> dict[str, Any]:
    x = np.column_stack(data.columns)
    y = np.array(data.y)
    has_classes = data.target in data.categories
    rows = np.random.default_rng(0).permutation(len(y))
    if has_classes:  # LightGBM needs every class on every worker, so rows are dealt out by class.
        rows = rows[np.argsort(y[rows], kind="stable")]
    test = rows[::5]
    training = np.delete(rows, np.s_[::5])
    kind = lightgbm.DaskLGBMClassifier if has_classes else lightgbm.DaskLGBMRegressor
    with Client(address, security=security_of(os.environ["RAFTOS_JOB_SECRET"])) as client:
        client.wait_for_workers(size, timeout=START_S)
        parts = {worker: training[at::size] for at, worker in enumerate(client.nthreads())}
        model = kind(client=client, n_estimators=trees, tree_learner="data", random_state=0, verbose=-1)
        model = model.fit(spread(client, x, parts), spread(client, y, parts)).to_local()
    model.booster_.save_model(output("model.txt"))
    output("columns.json").write_text(json.dumps({"features": data.features, "categories": data.categories}))
    gains = model.booster_.feature_importance("gain")
    with plot("importance.png", xlabel="gain") as axes:
        axes.barh(np.array(data.features)[gains.argsort()[-20:]], np.sort(gains)[-20:])
    metric, score = ("accuracy", accuracy_score) if has_classes else ("r2", r2_score)
    workers = model.booster_.params["num_machines"]
    return {"target": data.target, metric: score(y[test], model.predict(x[test])), "workers": workers}


async def run_rank(options: argparse.Namespace) -> dict[str, Any] | None:
    env = os.environ
    host = env["RAFTOS_TASK_ADDRESS"]
    head = env["RAFTOS_TASK_HEAD_ADDRESS"]
    port = int(env["RAFTOS_TASK_HEAD_PORT_DASK"])
    size = int(env["RAFTOS_TASK_COUNT"])
    address = f"tls://[{head}]:{port}" if ":" in head else f"tls://{head}:{port}"
    common = {
        "host": host,
        "protocol": "tls",
        "security": security_of(env["RAFTOS_JOB_SECRET"]),
        "dashboard_address": "127.0.0.1:0",
    }
    settings = {**common, "nthreads": options.threads, "death_timeout": START_S, "local_directory": "."}
    if env["RAFTOS_TASK_RANK"] != "0":
        async with Worker(address, **settings) as worker:
            return await worker.finished()
    table = Table(options.file, options.decimal, options.ignore)
    data = table.dataset(options.target, classify=options.classify, min_class_rows=2 * size)
    async with Scheduler(port=port, dashboard=False, **common), Worker(address, **settings):
        return await asyncio.to_thread(train, address, data, options.trees, size) | table.summary()


def main() -> dict[str, Any] | None:
    parser = table_parser(__doc__)
    parser.add_argument("--target", help="the column to predict; default: the last")
    parser.add_argument("--classify", action="store_true", help="treat a numeric target as classes")
    parser.add_argument("--trees", type=between(1, 100_000), default=100)
    parser.add_argument(
        "--threads", type=between(1, 1024), default=1, help="per task; reserve as many with --cpu"
    )
    logging.getLogger("distributed").setLevel(logging.ERROR)
    options = parser.parse_args()
    sys.stdout = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # LightGBM logs to stdout, from C and from Python.
    with redirect_stdout(sys.stderr):
        return asyncio.run(run_rank(options))


if __name__ == "__main__":
    run_job(main)
