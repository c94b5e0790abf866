"""`fs mount` against rclone's mount, and `fs sync` of an unchanged tree against `rsync -a`.

    python -m bench.files.mount [--quick] [--megabytes 1000] [--copy-gigabytes 10] [--tree-gigabytes 10]

rclone runs with the options that `fs mount` gave it in 0.3.0, and its write cache for git, which needs one.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import psutil

from bench.files.contents import make_random_file
from bench.files.sync import client_requests
from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos.client import Client
from tests.compat.releases import build
from tests.waiting import wait_until

ROUNDS = 3
FILES = 5_000
SMALL_FILES = 400
COMMITS = 40
CACHES_EXPIRE_S = 2.5
RAFTOS = str(Path(sys.executable).with_name("raftos"))
GIT = ("git", "-c", "user.name=bench", "-c", "user.email=bench@example.com", "-c", "core.fileMode=false")


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=900)


def seconds(action: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    action()
    return time.perf_counter() - began_s


@contextmanager
def mounted(directory: Path, *command: str, **variables: str) -> Iterator[int]:
    directory.mkdir()
    environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    with subprocess.Popen([*command, directory], env=environment | variables) as process:
        try:
            wait_until("the mount is ready", directory.is_mount, 300, poll_s=0.2)
            yield process.pid
        finally:
            process.terminate()


def rclone(client: Client, directory: Path, cache_mode: str, bucket: str = "data") -> ExitStack:
    keys = client.access.s3_keys()
    stack = ExitStack()
    remote = {"TYPE": "s3", "PROVIDER": "Other", "NO_CHECK_BUCKET": "true", "CHUNK_SIZE": "16M"}
    remote |= {
        "ENDPOINT": keys.endpoint,
        "ACCESS_KEY_ID": keys.access_key,
        "SECRET_ACCESS_KEY": keys.secret_key,
    }
    options = ["--config=/dev/null", "--dir-cache-time=2s", "--poll-interval=0", "--use-server-modtime"]
    options += [f"--cache-dir={directory}.cache", f"--vfs-cache-mode={cache_mode}", "--vfs-write-back=1s"]
    options.append("--no-check-certificate")  # The benchmark's own cluster, on loopback.
    variables = {f"RCLONE_CONFIG_R_{name}": value for name, value in remote.items()}
    stack.enter_context(mounted(directory, "rclone", "mount", *options, f"r:{bucket}", **variables))
    return stack


def transfers(client: Client, folder: Path, size_bytes: int) -> Iterator[Row]:
    rates: dict[tuple[str, str], list[float]] = {}
    for _ in range(ROUNDS):
        for name in ("ours", "peer"):
            local = make_random_file(folder / "local", size_bytes)
            file = folder / name / name
            for verb, command in (("write", ("cp", local, file)), ("read", ("cat", file))):
                rates.setdefault((verb, name), []).append(size_bytes / 1e6 / seconds(partial(run, *command)))
                wait_until("the files are replicated", lambda: client.files.fsck().clean, 300, poll_s=0.2)
    for verb in ("write", "read"):
        yield Row(f"sequential {verb}", median(rates[verb, "ours"]), "MB/s", median(rates[verb, "peer"]), 1.0)


def git_status(client: Client, folder: Path, files: int) -> Row:
    for number in range(files):
        (file := folder / f"repo/{number // 20}/{number}.txt").parent.mkdir(parents=True, exist_ok=True)
        file.write_text(str(number))
    for arguments in (("init", "-q"), ("add", "."), ("commit", "-qm", "first"), ("gc", "-q")):
        run(*GIT, "-C", folder / "repo", *arguments)
    rates = {}
    for name in ("ours", "cached"):
        client.files.sync(folder / "repo", f"/data/repo-{name}")
        time.sleep(CACHES_EXPIRE_S)
        status = partial(run, *GIT, "-C", folder / name / f"repo-{name}", "status")
        status()  # Refresh the index.
        rates[name] = median([1 / (time.sleep(CACHES_EXPIRE_S) or seconds(status)) for _ in range(ROUNDS)])
    return Row(f"git status of {files:,} files", rates["ours"], "per s", rates["cached"], 1.0)


def requests(endpoints: list[str], token: str, folder: Path, name: str) -> Iterator[Row]:
    (source := folder / f"small-{name}").mkdir()
    for number in range(SMALL_FILES):
        (source / str(number)).write_bytes(os.urandom(2_000))
    copy = folder / name / source.name
    for what, wanted, command in (
        ("cp -a", 3, ("cp", "-a", source, copy)),
        ("rsync -a", 6, ("rsync", "-a", f"{source}/", f"{copy}-2")),
        ("reading it again", 1, ("cat", *(copy / each.name for each in source.iterdir()))),
    ):
        before = client_requests(endpoints, token)
        run(*command)
        count = round((client_requests(endpoints, token) - before) / SMALL_FILES, 1)
        yield Row(f"requests per small file, {name}: {what}", count, "", wanted=wanted, at_most=True)


def sqlite_commits(folder: Path) -> Row:
    """Against the mount of 0.5.0, on the same cluster."""

    def rate(directory: Path) -> float:
        directory.mkdir()
        with closing(sqlite3.connect(directory / "db", isolation_level=None)) as db:
            db.execute("CREATE TABLE rows (filler)")
            return COMMITS / seconds(
                partial(db.executescript, "INSERT INTO rows VALUES (randomblob(100));" * COMMITS)
            )

    (folder / "release").mkdir()
    released = build("719f4e1", folder / "release").bin / "raftos"
    with mounted(folder / "old", str(released), "fs", "mount", "/data"):
        rates = [rate(folder / name / f"{name}-{n}") for n in range(ROUNDS) for name in ("ours", "old")]
    return Row("SQLite commits against 0.5.0's mount", median(rates[::2]), "per s", median(rates[1::2]), 0.8)


def appended(client: Client, folder: Path) -> Row:
    def stored_mib() -> float:
        wait_until("the files are replicated", lambda: client.files.fsck().clean, 300, poll_s=0.2)
        files = (each for each in folder.glob("home/**/files/**/*") if "-wal" not in each.name)
        return sum(each.stat().st_size for each in files if each.is_file()) / 3 / 2**20

    before = stored_mib()
    client.files.put("/data/log", os.urandom(10**6))
    run("sh", "-c", f"for n in $(seq 100); do echo line $n >> {folder}/ours/log; done")
    return Row("stored for 1 MB and 100 appended lines", stored_mib() - before, "MiB", wanted=3, at_most=True)


def peak_memory(folder: Path, pid: int, gigabytes: int) -> Row:
    """The blocks repeat, so that three replicas fit on a small disk."""
    block = make_random_file(folder / "local", 10**8).read_bytes()
    with (folder / "ours/large").open("wb") as file:
        for _ in range(10 * gigabytes):
            file.write(block)
    run("cat", folder / "ours/large")
    run("sh", "-c", f"for n in 1 2 3 4 5 6; do cp {folder}/local {folder}/ours/copy$n & done; wait")
    status = Path(f"/proc/{pid}/status").read_text()
    peak_mib = int(status.partition("VmHWM:")[2].split()[0]) / 1024
    return Row(
        f"peak memory, writing and reading {gigabytes} GB, then six files concurrently",
        peak_mib,
        "MiB",
        wanted=200,
        at_most=True,
    )


def unchanged_sync(client: Client, folder: Path, gigabytes: int) -> Iterator[Row]:
    """Sparse files of 10 MB. `rsync -a` and `client.files.sync` are timed, and the command too."""
    (tree := folder / "tree").mkdir()
    for number in range(100 * gigabytes):
        with (tree / str(number)).open("wb") as file:
            file.truncate(10**7)
    rsync = partial(run, "rsync", "-a", "--sparse", f"{tree}/", folder / "copy")
    rsync()
    time.sleep(CACHES_EXPIRE_S)
    client.files.sync(tree, "/tree")
    before = psutil.Process().io_counters().read_chars
    ours_s = median([seconds(lambda: client.files.sync(tree, "/tree")) for _ in range(ROUNDS)])
    percent = (psutil.Process().io_counters().read_chars - before) / ROUNDS / (gigabytes * 1e7)
    peer_s = median([seconds(rsync) for _ in range(ROUNDS)])
    command_s = median([seconds(partial(run, RAFTOS, "fs", "sync", tree, "/tree")) for _ in range(ROUNDS)])
    yield Row(f"read of an unchanged tree of {gigabytes} GB", percent, "%", wanted=1, at_most=True)
    yield Row("its sync through the SDK", ours_s, "s", peer_s, 5.0, at_most=True)
    yield Row("its sync by the command", command_s, "s", peer_s, 5.0, at_most=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the transferred file")
    parser.add_argument("--copy-gigabytes", type=int, default=10)
    parser.add_argument("--tree-gigabytes", type=int, default=10)
    parser.add_argument("--quick", action="store_true", help="measure only SQLite and a smaller git status")
    sizes = parse_when_idle(parser)
    if missing := [each for each in ("git", "rclone", "rsync") if not shutil.which(each)]:
        sys.exit(f"missing: {', '.join(missing)}")
    with tempfile.TemporaryDirectory() as name, closing(Raftos(home := Path(name) / "home")) as cluster:
        cluster.start()
        cluster.cli("fs", "mkdir", "/data")
        cluster.cli("fs", "mkdir", "/other")
        folder = Path(name)
        os.environ["RAFTOS_HOME"] = str(home)
        with (
            Client(timeout_s=60) as client,
            mounted(folder / "ours", RAFTOS, "fs", "mount", "/data") as pid,
            mounted(folder / "cache-missing", RAFTOS, "fs", "mount", "/other", "--cache-missing"),
            rclone(client, folder / "peer", "off"),
            rclone(client, folder / "cached", "writes"),
        ):
            print(HEAD)
            print(line(sqlite_commits(folder)), flush=True)
            print(line(git_status(client, folder, 2_000 if sizes.quick else FILES)), flush=True)
            if sizes.quick:
                return
            token = client.access.create_token("viewer", policies=["unrestricted"]).token
            count = partial(requests, [each.endpoint for each in cluster.nodes()], token, folder)
            for measure in (
                lambda: [appended(client, folder), *count("ours"), *count("cache-missing")],
                lambda: transfers(client, folder, sizes.megabytes * 10**6),
                lambda: [peak_memory(folder, pid, sizes.copy_gigabytes)],
                lambda: unchanged_sync(client, folder, sizes.tree_gigabytes),
            ):
                for row in measure():
                    print(line(row), flush=True)


if __name__ == "__main__":
    main()
