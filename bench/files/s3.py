"""Compares the S3 gateway with native access: `rclone` with `raftos fs`, and boto3 with the SDK.

    tox -e bench -- --only s3

Both clients alternate against one member. Small objects are compared by the CPU time of all members.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import boto3
import urllib3
from botocore.config import Config

from bench.files.contents import client_of, cpu_time_s, make_random_file, timed, wait_clean
from bench.harness.figures import Rounds, Row
from bench.harness.raftos_cluster import Raftos

SMALL_BYTES = 16 * 1024
IN_FLIGHT = 64
COPIES_IN_FLIGHT = 512
PAGE = 1_000
LISTINGS = 200
QUIET_S = 2.0


class Keys:
    """The administrator's S3 keys, for boto3 clients and for rclone's remote `r`."""

    def __init__(self, ours: Raftos) -> None:
        self._found = json.loads(ours.cli("token", "show", "--s3", "-o", "json"))
        self._found["AWS_ENDPOINT_URL_S3"] = ours.nodes()[0].endpoint

    def client(self) -> Any:
        return boto3.client(
            "s3",
            endpoint_url=self._found["AWS_ENDPOINT_URL_S3"],
            region_name="us-east-1",
            aws_access_key_id=self._found["AWS_ACCESS_KEY_ID"],
            aws_secret_access_key=self._found["AWS_SECRET_ACCESS_KEY"],
            config=Config(max_pool_connections=IN_FLIGHT, signature_version="s3v4"),
        )

    def rclone(self, *arguments: str) -> None:
        settings = {"TYPE": "s3", "PROVIDER": "Other", "ENV_AUTH": "true"}
        settings["ENDPOINT"] = self._found["AWS_ENDPOINT_URL_S3"]
        environment = os.environ | self._found
        environment |= {f"RCLONE_CONFIG_R_{name}": value for name, value in settings.items()}
        # The settings recommended in `docs/howto/s3.md`.
        environment |= {"RCLONE_S3_CHUNK_SIZE": "32M", "RCLONE_S3_UPLOAD_CONCURRENCY": "8"}
        environment.pop("AWS_CA_BUNDLE", None)  # Some versions of rclone fail if it is set.
        subprocess.run(["rclone", *arguments], check=True, env=environment)


def large(ours: Raftos, keys: Keys, root: Path, size_bytes: int, rounds: int) -> Iterator[Row]:
    """Measure multipart upload and download of a large file."""
    found = Rounds()
    mb = size_bytes / 1e6
    back = root / "back"
    for number in range(rounds):
        works: dict[str, Callable[[str], object]] = {
            "fs put": lambda name: ours.cli("fs", "put", str(root / name), f"/bench/{name}"),
            "rclone put": lambda name: keys.rclone("copyto", str(root / name), f"r:bench/{name}"),
            "fs get": lambda name: ours.cli("fs", "get", f"/bench/{name}", str(back)),
            "rclone get": lambda name: keys.rclone("copyto", f"r:bench/{name}", str(back)),
        }
        for verb in ("put", "get"):
            for way in ("fs", "rclone") if number % 2 == 0 else ("rclone", "fs"):
                name = f"{way}-{number}"
                if verb == "put":
                    make_random_file(root / name, size_bytes)
                # Called immediately
                found.note(f"{way} {verb}", mb / timed(lambda: works[f"{way} {verb}"](name)))  # noqa: B023
                wait_clean(ours)
                back.unlink(missing_ok=True)
    for verb in ("put", "get"):
        yield Row(f"{verb} of {mb:,.0f} MB by `rclone`, against `raftos fs {verb}`", found[f"rclone {verb}"],
                  "MB/s", peer=found[f"fs {verb}"], wanted=0.35)  # fmt: skip


def small(ours: Raftos, keys: Keys, count: int, rounds: int) -> Iterator[Row]:
    """Measure the members' CPU time per small object uploaded."""
    found = Rounds()
    s3 = keys.client()
    pids = ours.pids()
    before_s = cpu_time_s(pids)
    time.sleep(2 * QUIET_S)
    idle = (cpu_time_s(pids) - before_s) / (2 * QUIET_S)

    def through_boto3(number: int) -> None:
        def put(each: int) -> None:
            s3.put_object(Bucket="bench", Key=f"s3/{number}/{each}", Body=os.urandom(SMALL_BYTES))

        with ThreadPoolExecutor(IN_FLIGHT) as threads:
            list(threads.map(put, range(count)))

    def through_sdk(number: int) -> None:
        asyncio.run(put_small(ours, number, count))

    for number in range(rounds):
        works = {"boto3": through_boto3, "SDK": through_sdk}
        for way, work in works.items() if number % 2 == 0 else reversed(works.items()):
            before_s = cpu_time_s(pids)
            began_s = time.perf_counter()
            work(number)
            time.sleep(QUIET_S)  # Include the last replicas, which are written asynchronously.
            used_s = cpu_time_s(pids) - before_s - idle * (time.perf_counter() - began_s)
            found.note(f"{way}, ms of members", used_s * 1000 / count)
    yield Row(f"16 KiB objects through boto3, {IN_FLIGHT} in flight: members' CPU time, against the SDK",
              found["boto3, ms of members"], "ms each", peer=found["SDK, ms of members"], wanted=3.2,
              at_most=True)  # fmt: skip


async def put_small(ours: Raftos, number: int, count: int) -> None:
    """Upload `count` small objects through the SDK."""
    async with client_of(ours) as client:
        semaphore = asyncio.Semaphore(IN_FLIGHT)

        async def put(each: int) -> None:
            async with semaphore:
                await client.files.put(f"/bench/sdk/{number}/{each}", os.urandom(SMALL_BYTES))

        await asyncio.gather(*map(put, range(count)))


def listing(ours: Raftos, keys: Keys, count: int) -> Iterator[Row]:
    """Measure listing pages at offsets across `count` keys, created as copies to avoid moving data."""
    write_ms = ours.write_ms()
    asyncio.run(fill(ours, count))
    s3 = keys.client()
    times_ms = []
    pool = urllib3.PoolManager()
    for number in range(LISTINGS):
        after = f"many/{number * count // LISTINGS:07}"
        # Use a presigned URL, because boto3 takes 200 ms to parse such a response.
        params = {"Bucket": "bench", "Prefix": "many/", "StartAfter": after, "MaxKeys": PAGE}
        address = s3.generate_presigned_url("list_objects_v2", Params=params)
        began_s = time.perf_counter()
        page = pool.request("GET", address).data
        times_ms.append((time.perf_counter() - began_s) * 1000)
        assert page.count(b"<Key>") == min(PAGE, count - 1 - number * count // LISTINGS)
    times_ms.sort()
    p50_ms = times_ms[LISTINGS // 2]
    p99_ms = times_ms[int(LISTINGS * 0.99) - 1]
    what = f"ListObjectsV2 of {PAGE:,} keys among {count:,}, p99, against one write"
    yield Row(what, p99_ms, "ms", write_ms, 40, at_most=True, note=f"p50 {p50_ms:.0f}")


async def fill(ours: Raftos, count: int) -> None:
    async with client_of(ours) as client:
        await client.files.put("/bench/original", b"x")
        numbers = iter(range(count))

        async def copy() -> None:
            for number in numbers:
                await client.files.cp("/bench/original", f"/bench/many/{number:07}")

        await asyncio.gather(*(copy() for _ in range(COPIES_IN_FLIGHT)))


def rows(fresh: Callable[[], Path], *, size_bytes: int, count: int, keys: int, rounds: int) -> Iterator[Row]:
    """Yield all S3 benchmark results. `fresh()` returns an unused directory on the disk."""
    if shutil.which("rclone") is None:
        raise SystemExit("missing: rclone; on Debian: apt-get install rclone")
    root = fresh()
    root.mkdir(parents=True)
    with closing(Raftos(fresh())) as ours:
        ours.start()
        found = Keys(ours)
        found.client().create_bucket(Bucket="bench")
        yield from large(ours, found, root, size_bytes, rounds)
        yield from small(ours, found, count, rounds)
        yield from listing(ours, found, keys)
