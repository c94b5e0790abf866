"""Writes and reads multipart uploads on one state machine."""

from __future__ import annotations

from hashlib import sha256

from raftos.state.domains import files
from tests.unit.state.feeder import Feeder
from tests.unit.state.files import claim, hash_of, size_of


def begin(cluster: Feeder, path: str) -> bytes:
    cluster.ok(files.Begin(upload := cluster.new_id(), path, {"color": "red"}))
    return upload


def add(cluster: Feeder, whole: bytes, number: int, text: str) -> int:
    """Upload a part, and return its content id."""
    claim(cluster, upload := cluster.new_id(), text)
    digest = sha256(text.encode()).hexdigest()
    return int(cluster.ok(files.Part(whole, number, upload, size_of(text), digest))["content"])


def read(cluster: Feeder, path: str) -> str:
    opened = cluster.ask(files.Open(path))
    found = [cluster.ask(files.Segment(each.content, each.number)).hashes for each in opened.segments]
    letters = {hash_of(letter): letter for letter in "abcdefgh"}
    return "".join(letters[each] for hashes in found for each in hashes)
