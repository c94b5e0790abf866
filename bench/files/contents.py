"""Compares file storage with `cp` to three directories plus `sync`, and with threads that `fsync`.

    tox -e bench -- --only files

The baseline and raftos alternate on one disk, and the median of the rounds is shown. Sizes are those of one
replica.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import psutil

from bench.harness.figures import Rounds, Row
from bench.harness.raftos_cluster import Raftos
from raftos.client import AsyncClient

COPIES = 3
THREADS = 32
SMALL_BYTES = 1_000
PIECE_BYTES = 4 * 1024 * 1024
TREE = 5_000
IN_FLIGHT = 256
LIMIT_S = 180.0


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def timed(work: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    work()
    return time.perf_counter() - began_s


def make_random_file(file: Path, size_bytes: int) -> Path:
    """Write `size_bytes` of random data to `file`, fsync it, and return the path."""
    with file.open("wb") as opened:
        for start in range(0, size_bytes, PIECE_BYTES):
            opened.write(os.urandom(min(PIECE_BYTES, size_bytes - start)))
        opened.flush()
        os.fsync(opened.fileno())
    return file


def copy(source: Path, folders: list[Path]) -> None:
    """Copy a file to all directories concurrently with `cp`, then `sync` the copies."""
    copies = [subprocess.Popen(["cp", str(source), str(folder)]) for folder in folders]
    assert [each.wait() for each in copies] == [0] * len(folders)
    subprocess.run(["sync", "-d", *(str(folder / source.name) for folder in folders)], check=True)


def write_small(folders: list[Path], count: int) -> None:
    """Write and fsync `count` small files in every directory, using a thread pool."""

    def write(number: int) -> None:
        content = os.urandom(SMALL_BYTES)
        for folder in folders:
            with (folder / str(number)).open("wb") as opened:
                opened.write(content)
                opened.flush()
                os.fsync(opened.fileno())

    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(write, range(count)))


def cpu_time_s(pids: list[int]) -> float:
    return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids)


def large(ours: Raftos, root: Path, size_bytes: int, rounds: int) -> Iterator[Row]:
    """Measure the upload and download of a large file, and a second upload with one chunk changed."""
    found = Rounds()
    mb = size_bytes / 1e6
    write_ms = ours.write_ms()
    folders = [root / str(number) for number in range(COPIES)]
    for folder in folders:
        folder.mkdir()
    for number in range(rounds):
        source = make_random_file(root / "source", size_bytes)
        back = root / "back"
        # Called immediately
        found.note("cp to three, MB/s", mb / timed(lambda: copy(source, folders)))  # noqa: B023
        before_s = cpu_time_s(ours.pids())
        began_s = time.perf_counter()
        ours.cli("fs", "put", str(source), f"/{number}")
        found.note("put, MB/s", mb / (time.perf_counter() - began_s))
        wait_clean(ours)
        found.note("processor, s", cpu_time_s(ours.pids()) - before_s)
        found.note("cp to one, MB/s", mb / timed(lambda: copy(source, folders[:1])))  # noqa: B023
        found.note("get, MB/s", mb / timed(lambda: ours.cli("fs", "get", f"/{number}", str(back))))  # noqa: B023
        assert back.stat().st_size == size_bytes
        back.unlink()
        with source.open("r+b") as opened:
            opened.seek(size_bytes // 2)
            opened.write(os.urandom(10))
        sent = json.loads(ours.cli("fs", "put", str(source), f"/{number}", "-o", "json"))["sent_bytes"]
        found.note("sent again, MiB", sent / 2**20)
    yield Row(f"put of {mb:,.0f} MB, against `cp` to three folders and `sync`", found["put, MB/s"], "MB/s",
              peer=found["cp to three, MB/s"], wanted=0.4)  # fmt: skip
    cpu_ms = 1000 * found["processor, s"] / mb
    yield Row(
        "the same: all members' CPU time per MB, against one write", cpu_ms, "ms", write_ms, 13, at_most=True
    )
    yield Row(f"get of {mb:,.0f} MB to a file, against `cp` and `sync`", found["get, MB/s"], "MB/s",
              peer=found["cp to one, MB/s"], wanted=0.35)  # fmt: skip
    yield Row(
        "put again with one chunk changed: sent", found["sent again, MiB"], "MiB", wanted=8, at_most=True
    )


def small(ours: Raftos, root: Path, count: int, rounds: int) -> Iterator[Row]:
    """Measure uploads of many small files through the SDK."""
    found = Rounds()
    for number in range(rounds):
        folders = [root / f"small-{number}-{copy}" for copy in range(COPIES)]
        for folder in folders:
            folder.mkdir()
        # Called immediately
        found.note("fsync, /s", count / timed(lambda: write_small(folders, count)))  # noqa: B023
        rng = random.Random(number)
        files = {f"/small/{number}/{each}": rng.randbytes(SMALL_BYTES) for each in range(count)}
        found.note("SDK, /s", count / asyncio.run(put_many(ours, files)))
    yield Row(f"{count:,} files of 1 KB through the SDK, against {THREADS} threads and `fsync`",
              found["SDK, /s"], "/s", peer=found["fsync, /s"], wanted=0.8)  # fmt: skip


async def put_many(ours: Raftos, files: dict[str, bytes]) -> float:
    """Upload the files, and return the elapsed seconds."""
    async with client_of(ours) as client:
        began_s = time.perf_counter()
        await client.files.put_many(list(files.items()))
        return time.perf_counter() - began_s


def client_of(ours: Raftos) -> AsyncClient:
    endpoints = [node.endpoint for node in ours.nodes() if node.endpoint]
    return AsyncClient(endpoints, token=ours.cli("token", "show").strip(), timeout_s=60)


async def names(ours: Raftos) -> dict[str, float]:
    """Return the rates per second of concurrent `mkdir`, `mv` and `stat` requests."""
    found = {}
    async with client_of(ours) as client:
        semaphore = asyncio.Semaphore(IN_FLIGHT)

        async def one(verb: str, number: int) -> None:
            async with semaphore:
                if verb == "mkdir":
                    await client.files.mkdir(f"/tree/{number}")
                elif verb == "mv":
                    await client.files.mv(f"/tree/{number}", f"/tree/moved-{number}")
                else:
                    await client.files.status(f"/tree/moved-{number}")

        for verb in ("mkdir", "mv", "stat"):
            began_s = time.perf_counter()
            await asyncio.gather(*(one(verb, number) for number in range(TREE)))
            found[verb] = TREE / (time.perf_counter() - began_s)
    return found


def wait_clean(ours: Raftos) -> float:
    """Wait until every file is fully replicated, and return the elapsed seconds."""
    began_s = time.perf_counter()
    while time.perf_counter() - began_s < LIMIT_S:
        try:
            ours.cli("fs", "fsck")
        except RuntimeError:
            time.sleep(0.2)
        else:
            return time.perf_counter() - began_s
    raise TimeoutError(f"not every file has all its copies after {LIMIT_S:.0f} s")


def writes_during_upload(ours: Raftos, root: Path, size_bytes: int) -> Iterator[Row]:
    """Measure the latency of `kv.put` during a large upload, and the members' memory afterwards."""
    write_ms = ours.write_ms()
    source = make_random_file(root / "beside", size_bytes)
    with ThreadPoolExecutor(1) as thread:
        putting = thread.submit(ours.cli, "fs", "put", str(source), "/beside")
        load = ours.load("put", 1, 3)
        putting.result()
    yield Row(
        "p99 of `kv put` during such a put, against one write", load.p99_ms, "ms", write_ms, 80, at_most=True
    )
    largest = max(psutil.Process(pid).memory_info().rss for pid in ours.pids()) / 2**20
    yield Row("the largest member afterwards, memory", largest, "MiB", wanted=250, at_most=True)


def repair(folder: Path, source: Path) -> Iterator[Row]:
    """Measure re-replication after one of four members fails permanently."""
    with closing(Raftos(folder)) as ours:
        ours.cli("dev", "start", "--nodes", "4", "--detach")
        put_s = timed(lambda: ours.cli("fs", "put", str(source), "/file"))
        wait_clean(ours)
        quiet = ours.load("put", 1, 3)
        # Kill a member with replicas: one of the four has none and would need no repair.
        replica_node = max(
            ours.nodes()[1:], key=lambda node: psutil.Process(node.pid).io_counters().write_bytes
        )
        ours.cli("dev", "kill", str(replica_node.number))
        began_s = time.perf_counter()
        time.sleep(11)  # Repair starts after this grace period.
        load = ours.load("put", 1, 10)
        wait_clean(ours)
        what = (
            "one of four members is lost: until all copies are there, against the upload and the grace period"
        )
        yield Row(what, time.perf_counter() - began_s, "s", put_s + 11, 4, at_most=True)
        yield Row("p99 of `kv put` meanwhile, against before", load.p99_ms, "ms", peer=quiet.p99_ms, wanted=4,
                  at_most=True)  # fmt: skip


def rows(fresh: Callable[[], Path], *, size_bytes: int, count: int, rounds: int) -> Iterator[Row]:
    """Yield all file benchmark results. `fresh()` returns an unused directory on the disk."""
    root = fresh()
    root.mkdir(parents=True)
    with closing(Raftos(fresh())) as ours:
        ours.start()
        yield from large(ours, root, size_bytes, rounds)
        yield from small(ours, root, count, rounds)
        puts_per_s = ours.load("put", IN_FLIGHT, 3).ops_per_s
        for verb, per_s in asyncio.run(names(ours)).items():
            yield Row(f"`{verb}`, {IN_FLIGHT} in flight, against `kv put`", per_s, "/s", puts_per_s, 0.2)
        yield from writes_during_upload(ours, root, size_bytes)
    yield from repair(fresh(), root / "source")
