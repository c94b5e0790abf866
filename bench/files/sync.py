"""Delta transfer, and syncs of unchanged trees: `python -m bench.files.sync [--mib N] [--files N]`.

With `--targets`, it instead compares an unchanged sync with rsync, Unison and `rclone bisync`, and times
`--watch`. With `--memory`, it takes the client's peak memory in each direction.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit

from bench.files.backup import measure, wait_for_replicas
from bench.files.contents import cpu_time_s, make_random_file
from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import Client
from raftos.client.files import chunker
from raftos.levels import LEVEL

ROUNDS = 6
ROUND_BYTES = 128 * 2**20
TARGET_FILES = 20_000
MEMORY_FILES = 200_000
MEMORY_MB = 250
"""The target for that many files."""
SYNC = (str(Path(sys.executable).with_name("raftos")), "fs", "sync")
SETTLE_S = 2.5
"""Longer than a file counts as recently changed, and than a watch waits before it acts."""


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


def make_tree(tree: Path, count: int) -> None:
    for number in range(count):
        (folder := tree / str(number // 100)).mkdir(parents=True, exist_ok=True)
        (folder / f"{number}.txt").write_text(str(number))


def unchanged(cluster: Raftos, home: Path, count: int) -> None:
    make_tree(home / "tree", count)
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


def run_s(*command: str | Path) -> float:
    began_s = time.monotonic()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - began_s


def against_rsync(tree: Path, copy: Path) -> Iterator[Row]:
    """Time whole commands in turns. The last row is that of `--both`."""
    directions = {
        "up": (tree, "/tree"),
        "--down": ("--down", "/tree", copy),
        "--both": ("--both", tree, "/tree"),
    }
    rsync = ("rsync", "-a", "--exclude=.raftos-sync", f"{tree}/", f"{copy}/")
    for name, arguments in directions.items():
        run_s(*SYNC, *arguments)  # Fill the hash cache.
        rounds = [(run_s(*SYNC, *arguments), run_s(*rsync)) for _ in range(3)]
        ours_s = median([each[0] for each in rounds])
        peer_s = median([each[1] for each in rounds])
        yield Row(f"unchanged sync ({name}), against rsync", ours_s, "s", peer_s, 4.0, at_most=True)


def against_unison(tree: Path, copy: Path, state: Path) -> Row:
    """Time a two-way sync in turns with Unison's of two local directories."""
    ours = (*SYNC, "--both", tree, "/tree")
    unison = (
        "unison",
        tree,
        copy,
        "-batch",
        "-silent",
        "-times",
        "-log=false",
        "-ignore",
        "Name .raftos-sync",
    )
    with patch.dict(os.environ, UNISON=str(state)):
        run_s(*unison)  # Write its archives.
        rounds = [(run_s(*ours), run_s(*unison)) for _ in range(3)]
    ours_s = median([each[0] for each in rounds])
    peer_s = median([each[1] for each in rounds])
    return Row("unchanged sync (--both), against Unison", ours_s, "s", peer_s)


def bisync_s(tree: Path, work: Path) -> float:
    """Time rclone with the options that spare it a request for each file."""
    with Client() as client:
        keys = client.access.s3_keys()
    remote = {
        "TYPE": "s3",
        "PROVIDER": "Other",
        "ENDPOINT": keys.endpoint,
        "ACCESS_KEY_ID": keys.access_key,
        "SECRET_ACCESS_KEY": keys.secret_key,
    }
    options = ["--config=/dev/null", "--quiet", f"--workdir={work}"]
    options += ["--fast-list", "--use-server-modtime", "--ignore-checksum", "--exclude=.raftos-sync/**"]
    with patch.dict(os.environ, {f"RCLONE_CONFIG_R_{name}": value for name, value in remote.items()}):
        os.environ.pop("AWS_CA_BUNDLE", None)  # Some versions of rclone fail with it.
        run_s("rclone", "bisync", *options, "--resync", "--size-only", tree, "r:tree")
        return run_s("rclone", "bisync", *options, tree, "r:tree")


def watched_edits(cluster: Raftos, tree: Path, copy: Path) -> Iterator[Row]:
    """Time edits from one watching client to another, and take the CPU time of both and the members."""
    with ExitStack() as stack:
        pids = cluster.pids()
        for directory in (tree, copy):
            command = (*SYNC, "--both", "--watch", str(directory), "/tree")
            watcher = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(watcher.terminate)
            assert watcher.stdout is not None
            watcher.stdout.readline()
            pids.append(watcher.pid)
        edit_s(tree, copy, "warm")
        time.sleep(SETTLE_S)
        before_s = cpu_time_s(pids)
        delays_s = [edit_s(tree, copy, f"edit {number}") for number in range(ROUNDS)]
        cpu_ms = 1000 * (cpu_time_s(pids) - before_s) / ROUNDS
    yield Row("an edit reaches another watching client", median(delays_s), "s", wanted=2.0, at_most=True)
    yield Row("CPU time for each edit, with the idle time between", cpu_ms, "ms")


def edit_s(tree: Path, copy: Path, text: str) -> float:
    began_s = time.monotonic()
    (tree / "0/0.txt").write_text(text)
    while (copy / "0/0.txt").read_text() != text:
        if time.monotonic() > began_s + 60:
            raise TimeoutError("the edit did not arrive")
        time.sleep(0.02)
    return time.monotonic() - began_s


def targets(cluster: Raftos, home: Path, count: int) -> None:
    tree = home.with_name("tree")
    copy = home.with_name("copy")
    make_tree(tree, count)
    with patch.dict(os.environ, RAFTOS_HOME=str(home)):
        run_s(*SYNC, tree, "/tree")
        run_s(*SYNC, "--down", "/tree", copy)
        wait_for_replicas(cluster)
        time.sleep(SETTLE_S)
        print(f"{count} files\n{HEAD}")
        for row in against_rsync(tree, copy):
            print(line(row), flush=True)
        peer_s = bisync_s(tree, home / "bisync")
        print(line(Row("the same, against `rclone bisync`", row.ours, "s", peer_s, 0.5, at_most=True)))
        print(line(against_unison(tree, copy, home / "unison")), flush=True)
        for row in watched_edits(cluster, tree, copy):
            print(line(row), flush=True)


def memory(cluster: Raftos, home: Path, count: int) -> None:
    """Print the peak memory of a first upload, and of an unchanged sync in each direction."""
    tree = str(home.with_name("tree"))
    make_tree(Path(tree), count)
    time.sleep(SETTLE_S)
    print(f"{count} files\n{HEAD}")
    for name, arguments, wanted_mb in (
        ("a first upload", (tree, "/tree"), None),
        ("an unchanged sync (up)", (tree, "/tree"), MEMORY_MB),
        ("an unchanged sync (--down)", ("--down", "/tree", tree), MEMORY_MB),
        ("an unchanged sync (--both)", ("--both", tree, "/tree"), MEMORY_MB),
    ):
        _, memory_mib = measure(cluster, home, "fs", "sync", *arguments)
        print(
            line(Row(f"memory of {name}", memory_mib * 2**20 / 10**6, "MB", wanted=wanted_mb, at_most=True)),
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=256, help="the size of the large file")
    parser.add_argument(
        "--files", type=int, help="10,000 and a tenth of that; 20,000 with --targets, 200,000 with --memory"
    )
    parser.add_argument("--targets", action="store_true", help="needs rsync, unison and rclone")
    parser.add_argument("--memory", action="store_true")
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name, closing(Raftos(home := Path(name) / "home")) as cluster:
        cluster.start()
        if arguments.targets:
            targets(cluster, home, arguments.files or TARGET_FILES)
            return
        if arguments.memory:
            memory(cluster, home, arguments.files or MEMORY_FILES)
            return
        files = arguments.files or 10_000
        for count in (files // 10, files):
            unchanged(cluster, home, count)
        for count in (40, 1_000):
            requests_per_file(cluster, home, count)
        delta(cluster, home, arguments.mib * 2**20)


if __name__ == "__main__":
    main()
