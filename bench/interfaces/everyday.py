"""Everyday commands, each against a yardstick from the same run: `python -m bench.interfaces.everyday`."""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path

from bench.compute.jobs import wall_s
from bench.harness.figures import HEAD, Row, line, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos.client import Client

FILES = 5_000
LINES = 20_000
SINGLE_POSTS = 500
ITEMS = 100


def in_turns(rounds: int, *actions: Callable[[], object]) -> list[float]:
    """Return each action's median time in milliseconds, after a round that warms the caches."""
    _cold, *times_s = ([wall_s(action) for action in actions] for _ in range(rounds + 1))
    return [statistics.median(each) * 1000 for each in zip(*times_s, strict=True)]


def tasks(cluster: Raftos, client: Client) -> Iterator[Row]:
    def run_tasks() -> None:
        for _ in range(20):
            client.tasks.wait(client.tasks.submit(["true"]).id)

    task_ms, put_ms = in_turns(5, run_tasks, lambda: [client.kv.put("key", "value") for _ in range(20)])
    yield Row("one task after another, against a put", task_ms / 20, "ms", put_ms / 20, 15, at_most=True)
    script = cluster.folder / "job.sh"
    script.write_text("echo $1\n")
    job = partial(cluster.cli, "run", str(script), "--count", str(ITEMS))
    plain = partial(cluster.cli, "task", "submit", "--wait", "--count", str(ITEMS), "--", "sh", str(script))
    job_ms, plain_ms = in_turns(3, job, plain)
    yield Row(f"an array of {ITEMS} jobs, against plain tasks", job_ms, "ms", plain_ms, 4, at_most=True)


def backup(cluster: Raftos, client: Client) -> Iterator[Row]:
    client.files.put_many([(f"/tree/{number % 50}/{number}", os.urandom(1_000)) for number in range(FILES)])
    target = str(cluster.folder / "backup")
    cluster.cli("backup", "create", target)
    copies = (str(cluster.folder / f"copy{number}") for number in count())
    extract_ms, download_ms = in_turns(
        3,
        lambda: cluster.cli("backup", "get", target, "/tree", next(copies)),
        lambda: cluster.cli("fs", "get", "-r", "/tree", next(copies)),
    )
    what = f"`backup get` of {FILES:,} small files, against `fs get -r`"
    yield Row(what, extract_ms, "ms", download_ms, 1.5, at_most=True)


def chat(cluster: Raftos, client: Client) -> Iterator[Row]:
    client.chat.create("log")
    text = "".join(f"step {number} of the build has finished\n" for number in range(LINES))
    lines_ms, single_ms = in_turns(
        3,
        partial(cluster.cli, "chat", "send", "log", "-", "--lines", stdin=text),
        lambda: [client.chat.send("log", "a step has finished") for _ in range(SINGLE_POSTS)],
    )
    single_rate = SINGLE_POSTS / single_ms * 1000
    yield Row("`chat send --lines`, against single posts", LINES / lines_ms * 1000, "/s", single_rate, 10)


def commands(cluster: Raftos, _client: Client) -> Iterator[Row]:
    for command in ("kv put key value", "status", "--help"):
        command_ms, python_ms = in_turns(
            15, partial(cluster.cli, *command.split()), partial(subprocess.run, [sys.executable, "-c", ""])
        )
        yield Row(f"`raftos {command}`, against a bare Python", command_ms, "ms", python_ms, 8, at_most=True)


def main() -> None:
    parse_when_idle(argparse.ArgumentParser(description=__doc__))
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name))) as cluster:
        cluster.start()
        os.environ["RAFTOS_HOME"] = name
        print(HEAD)
        with Client() as client:
            for measure in (commands, tasks, backup, chat):
                for row in measure(cluster, client):
                    print(line(row), flush=True)


if __name__ == "__main__":
    main()
