"""Builds a cluster with a large state in seconds, by writing its files instead of sending requests."""

from __future__ import annotations

import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import msgspec
from blake3 import blake3

from bench.harness.raftos_cluster import Raftos
from raftos.consensus.snapshots import Decoder, pieces_of
from raftos.consensus.snapshots.files import write_to
from raftos.state import db_files
from raftos.state.domains.kv.contents import MAX_INLINE_BYTES
from raftos.state.domains.kv.types import KEYS
from raftos.state.storage import connect_reader
from raftos.state.tally import ROW_BYTES, STATE_BYTES

KEY_BYTES = len("key-000000000000")
_INSERT = """
    WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < ?)
    INSERT INTO kv SELECT printf('key-%012d', n), 1, 1, NULL, iif(?2, randomblob(?2), x'') FROM numbers
"""
_BUILT = "key >= 'key-' AND key < 'key.'"


class Shape(NamedTuple):
    """The values are random, so they do not compress."""

    keys: int
    value_bytes: int

    def __str__(self) -> str:
        return f"{self.keys:,} keys of {self.value_bytes:,} bytes"


def data_folder(cluster: Raftos, name: str = "n1") -> Path:
    return cluster.folder / "dev" / "data" / name / "data"


def state_file(cluster: Raftos, name: str = "n1") -> Path:
    return db_files.current_file(data_folder(cluster, name) / "state")


def start_with(cluster: Raftos, shape: Shape, members: int = 1) -> None:
    """Start a new cluster that has these keys, and no periodic scan.

    The log of a restored cluster starts at a snapshot, so rows added to that one agree with every replay.
    """
    cluster.set_variable("RAFTOS_SCAN_INTERVAL_MS", "0")
    seed = str(cluster.folder / "seed.snapshot")
    cluster.start("--nodes", "1")
    cluster.cli("quota", "set", KEYS, str(shape.keys + 1_000_000))
    cluster.cli("snapshot", "save", seed)
    cluster.cli("dev", "stop", "--purge")
    cluster.cli("snapshot", "restore", seed, "--nodes", str(members), "--detach")
    cluster.cli("quota", "set", "tasks.scheduling", "1")
    cluster.close()
    _grow(data_folder(cluster), shape)
    for number in range(2, members + 1):
        for part in ("state", "snapshots"):
            target = data_folder(cluster, f"n{number}") / part
            shutil.rmtree(target)
            shutil.copytree(data_folder(cluster) / part, target)
    os.sync()
    cluster.start("--nodes", str(members))


def _grow(data: Path, shape: Shape) -> None:
    [snapshot] = (data / "snapshots").iterdir()
    state = db_files.current_file(data / "state")
    db_files.remove(state)
    with snapshot.open("rb") as source:
        decoder = Decoder(source)
        state.write_bytes(b"".join(decoder.chunks()))
    with closing(sqlite3.connect(state)) as db, db:
        db.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
        is_inline = shape.value_bytes <= MAX_INLINE_BYTES
        db.execute(_INSERT, (shape.keys, shape.value_bytes if is_inline else 0))
        if not is_inline:
            db.execute(
                f"INSERT INTO kv_values SELECT key, randomblob(?) FROM kv WHERE {_BUILT}",  # noqa: S608
                (shape.value_bytes,),
            )
        size_bytes = shape.keys * (ROW_BYTES + KEY_BYTES + shape.value_bytes)
        db.executemany(
            "UPDATE tallies SET value = value + ? WHERE name = ?",
            [(shape.keys, KEYS), (size_bytes, STATE_BYTES)],
        )
    with snapshot.open("wb") as target:
        write_to(
            target, msgspec.structs.replace(decoder.header, raw_bytes=state.stat().st_size), pieces_of(state)
        )


def built_rows(state: Path) -> tuple[int, str]:
    """The number of built keys in a state, and a hash of their rows that shares no code with the members'."""
    digest = blake3()
    count = 0
    with closing(connect_reader(state)) as db:
        rows = db.execute(f"SELECT * FROM kv LEFT JOIN kv_values USING (key) WHERE {_BUILT} ORDER BY key")  # noqa: S608
        while batch := rows.fetchmany(16):
            digest.update(msgspec.msgpack.encode(batch))
            count += len(batch)
    return count, digest.hexdigest()
