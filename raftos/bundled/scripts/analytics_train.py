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
import ssl
import sys
from contextlib import redirect_stdout
from datetime import UTC, datetime
from typing import Any

import dask.array as da
import lightgbm
import numpy as np
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from distributed import Client, Scheduler, Security, Worker
from sklearn.metrics import accuracy_score, r2_score

from raftos.bundled.report import BadInput, between, output, plot, run_job
from raftos.bundled.table import Dataset, Table, table_parser

START_S = 900
"""Other ranks may still be installing their libraries."""


def group_security() -> Security:
    """Mutual TLS. Ed25519 is deterministic, so all ranks derive one certificate from the job's secret."""
    key = Ed25519PrivateKey.from_private_bytes(bytes.fromhex(os.environ["RAFTOS_JOB_SECRET"]))
    name = x509.Name.from_rfc4514_string("CN=raftos-job")
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.not_valid_before(datetime(2020, 1, 1, tzinfo=UTC)).not_valid_after(
        datetime(2120, 1, 1, tzinfo=UTC)
    )
    pem = {
        "cert": builder.serial_number(1).sign(key, None).public_bytes(Encoding.PEM).decode(),
        "key": key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
    }
    roles = {f"tls_{role}_{part}": pem[part] for role in ("client", "scheduler", "worker") for part in pem}
    return Security(
        require_encryption=True, tls_ca_file=pem["cert"], tls_min_version=ssl.TLSVersion.TLSv1_3, **roles
    )


def spread(client: Client, array: np.ndarray, parts: dict[str, np.ndarray]) -> da.Array:
    """A Dask array with the given rows on each worker."""
    blocks = []
    for worker, rows in parts.items():
        block = client.scatter(array[rows], workers=[worker], hash=False)
        blocks.append(da.from_delayed(block, array[rows].shape, array.dtype))
    return da.concatenate(blocks)


def train(address: str, data: Dataset, trees: int, size: int) -> dict[str, Any]:
    x, y, has_classes = np.column_stack(data.columns), np.array(data.y), data.target in data.categories
    rows = np.random.default_rng(0).permutation(len(y))
    if has_classes:  # LightGBM needs every class on every worker, so rows are dealt out by class.
        rows = rows[np.argsort(y[rows], kind="stable")]
    test, training = rows[::5], np.delete(rows, np.s_[::5])
    kind = lightgbm.DaskLGBMClassifier if has_classes else lightgbm.DaskLGBMRegressor
    with Client(address, security=group_security()) as client:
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
    host, head = env["RAFTOS_TASK_ADDRESS"], env["RAFTOS_TASK_HEAD_ADDRESS"]
    port, size = int(env["RAFTOS_TASK_HEAD_PORT_DASK"]), int(env["RAFTOS_TASK_COUNT"])
    address = f"tls://[{head}]:{port}" if ":" in head else f"tls://{head}:{port}"
    common = {
        "host": host,
        "protocol": "tls",
        "security": group_security(),
        "dashboard_address": "127.0.0.1:0",
    }
    settings = {**common, "nthreads": options.threads, "death_timeout": START_S, "local_directory": "."}
    if env["RAFTOS_TASK_RANK"] != "0":
        async with Worker(address, **settings) as worker:
            return await worker.finished()
    data = Table(options.file, options.decimal).dataset(options.target, classify=options.classify)
    for code, label in enumerate(data.categories.get(data.target, ())):
        if data.y.count(code) < 2 * size:
            raise BadInput(f"the class {label!r} needs at least {2 * size} rows for {size} workers")
    async with Scheduler(port=port, dashboard=False, **common), Worker(address, **settings):
        return await asyncio.to_thread(train, address, data, options.trees, size)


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
