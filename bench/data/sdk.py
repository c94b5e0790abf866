"""Increments of one key against puts, and one Parquet column through `raftos://` against s3fs.

    python -m bench.data.sdk [--megabytes 500]

It needs pyarrow, numpy and s3fs. Transferred bytes are those of the loopback interface, so they include
the members' traffic.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator

import fsspec
import psutil
import uvloop

from bench.harness.client import VALUE, Call, closed_loop
from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from raftos import AsyncClient, Client
from raftos.testing import Cluster

ROUNDS = 5
COLUMNS = 20


async def increments() -> Row:
    async def rate(call: Call) -> float:
        load = await closed_loop(call, 64, 2)
        assert not load.errors
        return load.ops_per_s

    async with AsyncClient() as client:
        calls = (lambda _: client.kv.increment("counter"), lambda key: client.kv.put(key, VALUE))
        ours, puts = zip(*[[await rate(call) for call in calls] for _ in range(ROUNDS)], strict=True)
    return Row("increments of one key against puts, 64 in flight", median(ours), "per s", median(puts), 0.7)


def one_column(client: Client, megabytes: int, group_rows: int) -> Iterator[Row]:
    import numpy as np
    import pyarrow as pa
    import pyarrow.parquet as pq

    def read(fs: fsspec.AbstractFileSystem) -> tuple[float, int]:
        began_s = time.perf_counter()
        before = psutil.net_io_counters(pernic=True)["lo"].bytes_sent
        found = pq.read_table("data/a.parquet", columns=["7"], filesystem=fs)
        took_s = time.perf_counter() - began_s
        assert found["7"].equals(table["7"])
        return took_s, psutil.net_io_counters(pernic=True)["lo"].bytes_sent - before

    rng = np.random.default_rng(1)
    keys = client.access.s3_keys()
    table = pa.table(
        {str(number): rng.random(megabytes * 10**6 // COLUMNS // 8) for number in range(COLUMNS)}
    )
    ours = fsspec.filesystem("raftos")
    peer = fsspec.filesystem("s3", key=keys.access_key, secret=keys.secret_key, endpoint_url=keys.endpoint)
    pq.write_table(table, "/data/a.parquet", group_rows, use_dictionary=False, filesystem=ours)
    if not any(client.files.fsck().clean or time.sleep(1) for _ in range(300)):
        raise TimeoutError("the file is not fully replicated")
    ours_s, sent, peer_s, _ = map(median, zip(*[read(ours) + read(peer) for _ in range(ROUNDS)], strict=True))
    yield Row(
        f"one column against s3fs, row groups of {group_rows:,}", ours_s, "s", peer_s, 1.0, at_most=True
    )
    yield Row("transferred", 100 * sent / ours.size("/data/a.parquet"), "%", wanted=20, at_most=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=500)
    megabytes = parse_when_idle(parser).megabytes
    with Cluster() as cluster:
        print(HEAD, line(uvloop.run(increments())), sep="\n")
        for group_rows in (1 << 20, 122_880):  # The defaults of pyarrow and DuckDB.
            print(*map(line, one_column(cluster.client(), megabytes, group_rows)), sep="\n")


if __name__ == "__main__":
    main()
