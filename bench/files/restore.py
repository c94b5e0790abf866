"""Restoring a backup, against making it: `tox -e bench -- --only restore`.

A tenth of the bytes are in files of 5 kB. The restore includes starting three members, and ends when all
three have their replicas.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

from bench.files.backup import store
from bench.files.mount import seconds
from bench.harness.figures import Row
from bench.harness.raftos_cluster import Raftos

SMALL_BYTES = 5_000


def rows(fresh: Callable[[], Path], size_bytes: int) -> Iterator[Row]:
    source = fresh()
    target = str(fresh())
    count = size_bytes // 10 // SMALL_BYTES
    for number in range(count):
        (directory := source / str(number % 100)).mkdir(parents=True, exist_ok=True)
        (directory / str(number)).write_bytes(os.urandom(SMALL_BYTES))
    with closing(Raftos(fresh())) as cluster:
        cluster.start()
        put_s = seconds(lambda: cluster.cli("fs", "put", "-r", str(source), "/small"))
        store(cluster, source / "large", size_bytes - count * SMALL_BYTES)
        get_s = seconds(lambda: cluster.cli("fs", "get", "-r", "/small", str(fresh())))
        yield Row(f"download of {count:,} small files, against their upload", get_s, "s", put_s, at_most=True)
        os.sync()
        backup_s = seconds(lambda: cluster.cli("backup", "create", target))
    with closing(Raftos(fresh())) as cluster:
        os.sync()
        restore_s = seconds(lambda: cluster.cli("backup", "restore", target, "--detach"))
    what = f"restore of {size_bytes / 1e6:,.0f} MB with those files, against the backup"
    yield Row(what, restore_s, "s", backup_s, 5.5, at_most=True)
