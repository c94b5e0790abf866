"""Delta transfer, and syncs of unchanged trees: `python -m bench.files.sync [--mib N] [--files N]`."""

from __future__ import annotations

import argparse
import os
import re
import shutil
import tempfile
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit

from bench.files.backup import measure, wait_for_replicas
from bench.files.contents import cpu_time_s, make_random_file
from bench.harness.figures import median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import Client
from raftos.client.files import chunker
from raftos.levels import LEVEL

ROUNDS = 6
ROUND_BYTES = 128 * 2**20


def upload_s(cluster: Raftos, client: Client, file: Path) -> float:
    """CPU seconds of client and members, until all replicas exist."""
    pids = [*cluster.pids(), os.getpid()]
    before_s = cpu_time_s(pids)
    client.files.put("/large", file)
    wait_for_replicas(cluster)
    return cpu_time_s(pids) - before_s


def delta(cluster: Raftos, home: Path, size_bytes: int) -> None:
    file = home / "large"
    changed = home / "changed"
    with (
        patch.dict(os.environ, RAFTOS_HOME=str(home)),
        Client([each.endpoint for each in cluster.nodes()]) as client,
    ):
        upload_s(cluster, client, make_random_file(file, 2**26))  # Warm up the buffers.
        ratios = []
        for number in range(ROUNDS):
            cpu_s = {}
            for variable in (True, False) if number % 2 else (False, True):
                with patch.object(chunker, "VARIABLE_CHUNKS_SINCE", LEVEL if variable else LEVEL + 1):
                    cpu_s[variable] = upload_s(cluster, client, make_random_file(file, ROUND_BYTES))
            ratios.append(cpu_s[True] / cpu_s[False])
        client.files.put("/large", make_random_file(file, size_bytes))
        with file.open("rb") as source, changed.open("wb") as target:
            target.write(source.read(1000) + b"x")
            shutil.copyfileobj(source, target)
        sent_bytes = client.files.put("/large", changed).sent_bytes
    print(
        f"first upload: {median(ratios):.2f} x the fixed-chunk CPU ({min(ratios):.2f} to {max(ratios):.2f})"
    )
    print(f"one byte inserted: {sent_bytes / 2**20:.1f} MiB sent ({sent_bytes / size_bytes:.2%})")


def unchanged(cluster: Raftos, home: Path, count: int) -> None:
    for number in range(count):
        (folder := home / "tree" / str(number // 100)).mkdir(parents=True, exist_ok=True)
        (folder / f"{number}.txt").write_text(str(number))
    command = ("fs", "sync", str(home / "tree"), "/tree")
    _, first_mib = measure(cluster, home, *command)
    wait_for_replicas(cluster)
    cpu_s, memory_mib = measure(cluster, home, *command)
    print(
        f"{count} unchanged files: {1000 * cpu_s / count:.2f} ms of CPU each, "
        f"client {memory_mib:.0f} MiB (first sync: {first_mib:.0f} MiB)"
    )


def requests_per_file(cluster: Raftos, home: Path, count: int) -> None:
    """Count the client's HTTP requests in a first sync."""
    for number in range(count):
        (folder := home / "small" / str(number // 100)).mkdir(parents=True, exist_ok=True)
        (folder / str(number)).write_bytes(os.urandom(2_000))
    endpoints = [each.endpoint for each in cluster.nodes()]
    with patch.dict(os.environ, RAFTOS_HOME=str(home)), Client(endpoints) as admin:
        token = admin.access.create_token("user", name=f"u{count}", policies=["personal"]).token
    before = client_requests(endpoints, token)
    with patch.dict(os.environ, RAFTOS_HOME=str(home)), Client(endpoints, token=token) as client:
        client.files.sync(home / "small", f"/home/u{count}")
    requests = client_requests(endpoints, token) - before
    print(f"{count} new files under `personal`: {requests / count:.2f} requests each")


def client_requests(endpoints: list[str], token: str) -> float:
    pattern = r'raftos_http_request_seconds_count\{route="/v1/(?!stores|agents).* (\S+)'
    total = 0.0
    for endpoint in endpoints:
        with closing(HTTPConnection(urlsplit(endpoint).netloc, timeout=30)) as connection:
            connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {token}"})
            total += sum(map(float, re.findall(pattern, connection.getresponse().read().decode())))
    return total


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=256, help="the size of the large file")
    parser.add_argument("--files", type=int, default=10_000, help="a tenth as many are measured too")
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name, closing(Raftos(home := Path(name) / "home")) as cluster:
        cluster.start()
        for count in (arguments.files // 10, arguments.files):
            unchanged(cluster, home, count)
        for count in (40, 1_000):
            requests_per_file(cluster, home, count)
        delta(cluster, home, arguments.mib * 2**20)


if __name__ == "__main__":
    main()
