"""Throughput and failover against a released commit, in turns: `python -m bench.release [COMMIT]`."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import cache, partial
from pathlib import Path

from bench.compute.tasks import assignments_per_s
from bench.data.mixed import MIXES
from bench.files.backup import store
from bench.files.contents import timed
from bench.harness.figures import Row, footprint, median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from bench.steady import wait_until_quiet
from tests.compat.releases import RELEASED, Installation, build

BASELINE = "b8464b4"
"""Version 0.6.0. Against the previous release alone, small losses would add up unnoticed."""
BASELINE_MEASURES = ("writes, 64 in flight", "short tasks", "upload of small files")
BASELINE_BOUND = 0.85
ROUNDS = 16
ROUND_S = 2.0
CLI_COMMANDS = (("kv", "get", "first"), ("status",), ("task", "ls"))
JOBS = 3
SMALL_FILES = 10_000
POSTS = 200_000
"""Enough to include a snapshot, and the indexing of a version that indexes every post."""
MIXED_KEYS = 20_000
BACKUP_BYTES = 200 * 10**6
JOB = '# /// script\n# dependencies = ["pandas"]\n# ///\nimport time\nprint(time.time())\n'


def rate(op: str, in_flight: int, cluster: Raftos, keys: int = 1_000) -> float:
    return cluster.load(op, in_flight, ROUND_S, keys=keys).check().ops_per_s


@cache
def fill_once(cluster: Raftos) -> None:
    cluster.fill(MIXED_KEYS)


def mixed_rate(mix: str, cluster: Raftos) -> float:
    fill_once(cluster)
    return rate(mix, 64, cluster, MIXED_KEYS)


def larger_values(cluster: Raftos) -> float:
    """A round is long enough to include most of the snapshot that it causes."""
    return cluster.load("put", 64, 3 * ROUND_S, keys=10_000, value_bytes=2_048).check().ops_per_s


def prose_rate(cluster: Raftos) -> float:
    """Chat posts per second on a new cluster of the same version, with that version's SDK."""
    script = Path(__file__).parent / "harness" / "chat_posts.py"
    with tempfile.TemporaryDirectory() as folder, closing(Raftos(Path(folder), cluster.python)) as fresh:
        fresh.start()
        return float(fresh.run_script(script, fresh.nodes()[0].endpoint, str(POSTS), "--in-flight=64"))


def task_rate(cluster: Raftos) -> float:
    return 300 / timed(
        lambda: cluster.cli("task", "submit", "--count=300", "--cpu=0.1", "--wait", "--", "true")
    )


def cluster_start_s(cluster: Raftos) -> float:
    """The time until a new local cluster of the same version accepts writes."""
    with tempfile.TemporaryDirectory() as folder, closing(Raftos(Path(folder), cluster.python)) as fresh:
        return timed(partial(fresh.cli, "dev", "start", "--detach"))


def mirror_delay_s(cluster: Raftos) -> float:
    """Each version runs its own SDK."""
    return float(cluster.run_script(Path(__file__).parent / "harness" / "mirror_delay.py"))


def restart_s(cluster: Raftos) -> float:
    """The mean time until a killed member has caught up. Each takes a turn, since the lower id dials."""
    total_s = 0.0
    for number in "123":
        cluster.cli("dev", "kill", number)
        total_s += timed(partial(cluster.cli, "dev", "restart", number, "--timeout", "60"))
        cluster.settle()
    return total_s / 3


def restart_under_load_s(cluster: Raftos) -> float:
    """The mean time until a follower is ready that was killed during writes on many keys.

    Both take a turn, since the lower id dials. A snapshot that the writes caused ends before the next turn.
    """
    total_s = 0.0
    for number in [str(node.number) for node in cluster.nodes()[1:]]:
        with ThreadPoolExecutor() as threads:
            writing = threads.submit(cluster.load, "put", 256, 2 * ROUND_S, keys=100_000)
            time.sleep(1.5 * ROUND_S)
            cluster.cli("dev", "kill", number)
            writing.result()
        total_s += timed(partial(cluster.cli, "dev", "restart", number, "--timeout", "60"))
        cluster.settle()
        wait_until_quiet(cluster)
    return total_s / 2


def job_start_s(cluster: Raftos, *, is_cold: bool) -> float:
    """The mean time from `raftos run` to the first line of a script that needs pandas. Needs uv and an index.

    A cold job has empty caches on its node. The client's lock is cached in both cases.
    """
    (script := cluster.folder / "job.py").write_text(JOB)

    def start_s() -> float:
        with tempfile.TemporaryDirectory(dir=cluster.folder) as empty:
            caches = empty if is_cold else cluster.folder
            variables = f"--env=XDG_CACHE_HOME={caches}/cache", f"--env=UV_CACHE_DIR={caches}/uv"
            began_s = time.time()
            return float(cluster.cli("run", *variables, str(script))) - began_s

    start_s()
    return sum(start_s() for _ in range(JOBS)) / JOBS


def start_with_inputs_s(cluster: Raftos, *, is_large: bool) -> float:
    """The time from `raftos run` to the first line of a script, whose inputs were staged before."""
    tree = cluster.folder / f"inputs-{is_large}"
    script = cluster.folder / "job.sh"

    def start_s() -> float:
        began_s = time.time()
        return float(cluster.cli("run", "--input", str(tree), str(script))) - began_s

    if not tree.exists():
        script.write_text("date +%s.%N\n")
        write_small_files(tree, SMALL_FILES if is_large else 3)
        start_s()
    return start_s()


def write_small_files(tree: Path, count: int = SMALL_FILES) -> None:
    for number in range(count):
        (file := tree / str(number // 100) / str(number)).parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(os.urandom(2_000))


def download_rate(cluster: Raftos) -> float:
    """Files per second of `fs get -r`, until the command exits."""
    if not (tree := cluster.folder / "tree").exists():
        write_small_files(tree)
        cluster.cli("fs", "put", "-r", str(tree), "/tree")
    with tempfile.TemporaryDirectory(dir=cluster.folder) as target:
        os.sync()  # Otherwise one version would sync what the other has written.
        return SMALL_FILES / timed(lambda: cluster.cli("fs", "get", "-r", "/tree", target))


def move_rate(cluster: Raftos) -> float:
    """Each version runs its own SDK."""
    return float(cluster.run_script(Path(__file__).parent / "harness" / "move_rate.py"))


def replicated_rate(in_flight: int, cluster: Raftos, entries: int = 0) -> float:
    """Calls per second of a replicated class at the leader, with each version's own SDK."""
    script = Path(__file__).parent / "harness" / "replicated_rate.py"
    return float(cluster.run_script(script, str(in_flight), cluster.nodes()[0].endpoint, str(entries)))


def upload_rate(cluster: Raftos) -> float:
    """Files per second of `fs put -r`, with new contents in each round."""
    with tempfile.TemporaryDirectory(dir=cluster.folder) as tree:
        write_small_files(Path(tree))
        os.sync()
        return SMALL_FILES / timed(lambda: cluster.cli("fs", "put", "-r", tree, f"/{Path(tree).name}"))


def backup_s(cluster: Raftos, *, is_full: bool) -> float:
    """The time of `backup create` to an empty target, or to one that lacks only the state."""
    if not (filled := cluster.folder / "backups").exists():
        store(cluster, cluster.folder / "contents", BACKUP_BYTES)
        cluster.cli("backup", "create", str(filled))
    with tempfile.TemporaryDirectory(dir=cluster.folder) as empty:
        os.sync()
        # Releases before 0.12.0, which this also measures, start any target without the option.
        declared = ["--new-target"] if "--new-target" in cluster.cli("backup", "create", "--help") else []
        return timed(lambda: cluster.cli("backup", "create", empty if is_full else str(filled), *declared))


MEASURES: dict[str, Callable[[Raftos], float]] = {
    **{f"writes, {count} in flight": partial(rate, "put", count) for count in (1, 64, 256)},
    "writes on 100,000 keys": partial(rate, "put", 256, keys=100_000),
    "reads, 64 in flight": partial(rate, "get", 64),
    "chat posts, 64 in flight": prose_rate,
    **{mix: partial(mixed_rate, mix) for mix in MIXES.values()},
    "memory": lambda cluster: footprint(cluster.pids(), 0.1).rss_mib,
    "short tasks": task_rate,
    "assignments": assignments_per_s,
    "warm job start": partial(job_start_s, is_cold=False),
    "job start with 3 inputs": partial(start_with_inputs_s, is_large=False),
    "job start with 10,000 inputs": partial(start_with_inputs_s, is_large=True),
    "cold job start": partial(job_start_s, is_cold=True),
    "download of small files": download_rate,
    "full backup": partial(backup_s, is_full=True),
    "incremental backup": partial(backup_s, is_full=False),
    "write outage after a killed leader": lambda cluster: cluster.failover_gap_ms(3),
    "write outage after a frozen leader": lambda cluster: cluster.failover_gap_ms(4, pause=True),
    "cluster start": cluster_start_s,
    "mirror delay": mirror_delay_s,
    "restart to ready": restart_s,
    "restart under load": restart_under_load_s,
    **{f"replicated calls, {count} in flight": partial(replicated_rate, count) for count in (1, 256)},
    **{
        f"replicated calls on 100,000 entries, {count} in flight": partial(
            replicated_rate, count, entries=100_000
        )
        for count in (1, 256)
    },
    "moves": move_rate,
    "upload of small files": upload_rate,
    "writes of 2 KiB": larger_values,  # Last, because it leaves the keys large.
}


GUARDED = {
    "writes, 1 in flight": ("/s", 0.85, 3),
    "writes, 64 in flight": ("/s", 0.85, 3),
    "writes, 256 in flight": ("/s", 0.85, 3),
    "reads, 64 in flight": ("/s", 0.85, 3),
    "chat posts, 64 in flight": ("/s", 1.5, 1),
    "short tasks": ("/s", 0.85, 3),
    "assignments": ("/s", 0.75, 1),
    "write outage after a killed leader": ("ms", 1.5, 1),
    "write outage after a frozen leader": ("ms", 1.3, 1),
    "restart under load": ("s", 1.3, 1),
}
"""The main comparison: each measure's unit, its bound, and a factor for the number of rounds.

A rate varies by a third between rounds, so its median needs more of them.
"""


@contextmanager
def clusters(folder: Path, commit: str) -> Iterator[tuple[Installation, Raftos, Raftos]]:
    """Yield the release, a cluster of it, and one of this version."""
    os.environ["PATH"] += f":{Path(sys.executable).parent}"  # The release finds uv there too.
    release = build(commit, folder / "release")
    with (
        closing(Raftos(folder / "old", str(release.bin / "python"))) as old,
        closing(Raftos(folder / "new")) as new,
    ):
        release.cli("dev", "start", "--detach", home=folder / "old")
        old.use_own_sdk(release.source)
        new.start()
        release.cli("kv", "put", "first", "1", home=folder / "old")
        yield release, old, new


def in_turns(what: str, old: Raftos, new: Raftos, rounds: int) -> list[tuple[float, float]]:
    """The new and the old figure of each round, sorted by their ratio."""
    pairs = []
    for number in range(rounds):
        figures = {each: MEASURES[what](each) for each in ((old, new) if number % 2 else (new, old))}
        pairs.append((figures[new], figures[old]))
    return sorted(pairs, key=lambda pair: pair[0] / pair[1])


def rows(folder: Path, rounds: int) -> Iterator[Row]:
    with clusters(folder, RELEASED[-1]) as (_, old, new):
        for what, (unit, wanted, factor) in GUARDED.items():
            ours, peer = in_turns(what, old, new, factor * rounds)[factor * rounds // 2]
            yield Row(f"{what}, against the last release", ours, unit, peer, wanted, at_most=unit != "/s")
    with clusters(folder / "baseline", BASELINE) as (_, old, new):
        for what in BASELINE_MEASURES:
            ours, peer = in_turns(what, old, new, 2 * rounds - 1)[rounds - 1]
            yield Row(f"{what}, against 0.6.0", ours, "/s", peer, BASELINE_BOUND)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", nargs="?", help="by default the last release, and then 0.6.0")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--only", action="append", choices=MEASURES, help="run only these measures")
    parser.add_argument("--role", help="use a stored token of this role, instead of the administrator's")
    arguments = parse_when_idle(parser)
    compare_with(arguments.commit or RELEASED[-1], arguments.only or list(MEASURES), arguments)
    baseline_measures = [each for each in BASELINE_MEASURES if each in (arguments.only or MEASURES)]
    if baseline_measures and not arguments.commit:
        compare_with(BASELINE, baseline_measures, arguments)


def compare_with(commit: str, measures: list[str], arguments: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as name, clusters(Path(name), commit) as (release, old, new):
        for words in () if arguments.only else CLI_COMMANDS:
            now = partial(new.cli, *words)
            before = partial(release.cli, *words, home=old.folder)
            starts = [timed(now) / timed(before) for _ in range(4 * arguments.rounds)]
            print(f"`raftos {' '.join(words[:2])}`: {median(starts):.2f} x the time of {commit}")
        if arguments.role:
            old.log_in(arguments.role)
            new.log_in(arguments.role)
        for what in measures:
            ratios = [ours / peer for ours, peer in in_turns(what, old, new, arguments.rounds)]
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
            print(f"{what}: {median(ratios):.2f} x {commit} ({spread})", flush=True)


if __name__ == "__main__":
    main()
