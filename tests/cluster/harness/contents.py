"""Concurrent file writers, and a check that every member has all acknowledged writes.

Each writer works sequentially on its own paths, so the possible contents of a path are known: the last
acknowledged one, or one whose write had an unknown outcome. The writers share a few contents, so the same
chunks are constantly deleted and stored again.
"""

from __future__ import annotations

import hashlib
import http.client
import json
import random
import threading
import time
from pathlib import Path
from typing import Any, Self

import msgspec

from raftos.control import chunk_placement
from raftos.control.view import Liveness, View
from raftos.dev.cluster import Member
from raftos.levels import LEVEL
from raftos.rpc.chunks import StoreReport
from raftos.state.domains import files
from tests.cluster.harness.daemons import Cluster
from tests.waiting import wait_until

URL = "/v1/files/content"
SIZES = (0, 900, 70_000, 5_000_000)
GONE = "gone"
"""Used instead of a hash for a file that does not exist."""
CLEAN_S = 60.0


def content_of(seed: int, size: int) -> bytes:
    return random.Random(seed).randbytes(size)


def put(cluster: Cluster, member: Member, path: str, content: bytes) -> dict[str, Any]:
    """Write a file through one member, and assert that the write is acknowledged."""
    answer = cluster.request(member, URL + path, content, method="PUT")
    assert answer.status == 200, answer.body
    found: dict[str, Any] = answer.json
    return found


def look(cluster: Cluster, member: Member, path: str) -> str:
    """The SHA-256 of a file as one member sends it, or GONE."""
    answer = cluster.request(member, URL + path)
    if answer.status == 404:
        return GONE
    assert answer.status == 200, answer.body
    return hashlib.sha256(answer.body).hexdigest()


def report(cluster: Cluster, member: Member) -> dict[str, Any]:
    """Return the result of `fs fsck`, or an empty dictionary if the request fails."""
    answer = cluster.request(member, "/v1/files/check", b"{}")
    found: dict[str, Any] = answer.json if answer.status == 200 else {}
    return found


def wait_clean(cluster: Cluster, member: Member, limit_s: float = CLEAN_S) -> None:
    """Wait until `fs fsck` is clean, so that every file has all its replicas."""
    last: dict[str, Any] = {}

    def is_clean() -> bool:
        last.update(report(cluster, member))
        time.sleep(0.2)
        return last.get("clean", False) is True

    try:
        wait_until("all copies are there", is_clean, limit_s)
    except AssertionError as error:
        raise AssertionError(f"{error}: {last}") from None


def wait_balanced(cluster: Cluster) -> None:
    """Wait until every member stores chunks, and the leader has no placement group left to move.

    The members of a new cluster enroll one after another, so it rebalances for several seconds.
    Meanwhile a file can have an extra replica, which `fs fsck` does not report.
    """

    def list_items(path: str, response_type: type) -> list[Any]:
        answer = cluster.request(cluster.members[0], path)
        return msgspec.json.decode(answer.body, type=response_type).items if answer.status == 200 else []

    def is_balanced() -> bool:
        stores = list_items("/v1/files/stores", files.Keepers)
        groups = list_items("/v1/files/groups", files.AllGroups)
        if len(stores) < len(cluster.members) or not groups:
            return False
        up_to_date = StoreReport(revision=max(group.revision for group in groups))
        view = View(
            leading_ms=0,
            down_after_ms=0,
            level=LEVEL,
            members={store.member: Liveness("alive", 0) for store in stores},
            stores=stores,
            groups=groups,
            reports={store.member: up_to_date for store in stores},
        )
        return not chunk_placement.plan(view)

    wait_until("the placement groups are balanced", is_balanced, limit_s=90, poll_s=0.2)


def folder_of(cluster: Cluster, member: Member) -> Path:
    """Return the directory in which a member stores chunks."""
    return cluster.dev.home(member).data / "files"


def flip(file: Path, at: int) -> None:
    """Flip one bit of the byte at offset `at`."""
    with file.open("r+b") as opened:
        opened.seek(at)
        [byte] = opened.read(1)
        opened.seek(at)
        opened.write(bytes([byte ^ 1]))


class FileWriters:
    """Threads that write, move and delete files while the `with` block runs."""

    def __init__(self, cluster: Cluster, seed: int, writers: int = 3) -> None:
        self._cluster = cluster
        self._stopping = threading.Event()
        self._contents = [content_of(number, size) for number, size in enumerate(SIZES * 2)]
        self._wrong: list[str] = []
        self.possible: dict[str, set[str]] = {}
        """For each path, the hashes of the contents that it may have."""
        self.acknowledged = 0
        self._threads = [
            threading.Thread(target=self._write, args=(number, random.Random(f"{seed} {number}")))
            for number in range(writers)
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def progress(self, steps: int) -> None:
        """Wait until `steps` more changes are acknowledged."""
        goal = self.acknowledged + steps
        wait_until("files are written", lambda: self.acknowledged >= goal)

    def _write(self, number: int, rng: random.Random) -> None:
        while not self._stopping.is_set():
            path = f"/w{number}/{rng.randrange(4)}"
            if rng.random() < 0.2:
                self._move(path, f"/w{number}/{rng.randrange(4)}", rng.choice(self._cluster.members))
                continue
            content = rng.choice([None, *self._contents])
            expected = GONE if content is None else hashlib.sha256(content).hexdigest()
            self.possible.setdefault(path, {GONE}).add(expected)
            member = rng.choice(self._cluster.members)
            method = "DELETE" if content is None else "PUT"
            try:
                answer = self._cluster.request(member, URL + path, content, method=method)
            except (OSError, http.client.HTTPException):
                continue
            if answer.status == 200 or (content is None and answer.status == 404):
                self.possible[path] = {expected}
                self.acknowledged += 1
            elif answer.status not in {503, 504}:
                self._wrong.append(f"{method} {path}: {answer.status} {answer.body.decode()}")

    def _move(self, path: str, to: str, member: Member) -> None:
        """Rename a file over another one."""
        if path == to:
            return
        before, after = self.possible.setdefault(path, {GONE}), self.possible.setdefault(to, {GONE})
        self.possible[path], self.possible[to] = before | {GONE}, before | after
        body = json.dumps({"path": path, "to": to, "replace": True}).encode()
        try:
            answer = self._cluster.request(member, "/v1/files/move", body)
        except (OSError, http.client.HTTPException):
            return
        if answer.status == 200:
            self.possible[path], self.possible[to] = {GONE}, before - {GONE}
            self.acknowledged += 1
        elif answer.status == 404:
            self.possible[path], self.possible[to] = {GONE}, after
        elif answer.status not in {503, 504}:
            self._wrong.append(f"move {path} {to}: {answer.status} {answer.body.decode()}")

    def check(self, *members: Member) -> None:
        """Assert that each path has one of its possible contents, and the same one on every member."""
        assert not self._wrong
        for path, possible in self.possible.items():
            found = {look(self._cluster, member, path) for member in members or self._cluster.members}
            assert len(found) == 1, (path, found)
            assert found <= possible, path
