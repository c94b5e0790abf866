"""Helpers for the file tests. A file's content is a string in which each letter stands for one chunk."""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import Any

from raftos.state.command import Result
from raftos.state.domains import files
from tests.unit.state.feeder import Feeder

GROUP = 2
"""A placement group with a replication factor of three."""
HOUR_MS = 3_600_000


def hash_of(letter: str) -> bytes:
    return sha256(letter.encode()).digest()


def size_of(text: str) -> int:
    return len(text) * files.CHUNK_BYTES


def claim(cluster: Feeder, upload: bytes, text: str, number: int = 0, group: int = GROUP) -> Result:
    hashes = tuple(map(hash_of, text))
    [result] = cluster.do(files.Claim(upload, number, group, hashes, size_of(text)))
    return result


def commit(cluster: Feeder, upload: bytes, path: str, text: str, expect_version: int | None = None) -> Result:
    digest = sha256(text.encode()).hexdigest()
    [result] = cluster.do(files.Commit(upload, path, size_of(text), digest, expect_version, "ann"))
    return result


def put(cluster: Feeder, path: str, text: str, expect_version: int | None = None) -> Result:
    """Upload one chunk for each letter of `text`, and commit them as a file."""
    upload = cluster.new_id()
    claim(cluster, upload, text)
    result = commit(cluster, upload, path, text, expect_version)
    cluster.do(files.Abandon(upload))
    return result


def put_many(cluster: Feeder, texts: Mapping[str, str], *, group: int = GROUP) -> list[dict[str, Any]]:
    """Create single-chunk files with one bundle, and return the result for each."""
    upload = cluster.new_id()
    hashes = tuple(map(hash_of, texts.values()))
    cluster.ok(files.ClaimMany(upload, group, hashes, (files.CHUNK_BYTES,) * len(texts)))
    items = [
        files.Bundled(path, place, files.CHUNK_BYTES, sha256(text.encode()).hexdigest())
        for place, (path, text) in enumerate(texts.items())
    ]
    made: list[dict[str, Any]] = cluster.ok(files.CommitMany(upload, tuple(items), "ann"))["items"]
    return made


def settle(cluster: Feeder) -> None:
    """Apply due commands until none remain."""
    while due := cluster.due():
        cluster.do(*due)


def chunks_known(cluster: Feeder) -> set[str]:
    """Return the letters whose chunks are still referenced."""
    hashes = {row[0] for row in cluster.rows()["file_chunks"]}
    return {letter for letter in "abcdefghijklmnopqrstuvwxyz" if hash_of(letter) in hashes}
