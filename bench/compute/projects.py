"""`raftos run --project` after one edit, and a flow that is reused: `python -m bench.compute.projects`."""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import chdir, closing
from pathlib import Path

from bench.compute.jobs import staged_versions
from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos

ROUNDS = 3
PYPROJECT = """
[project]
name = "app"
version = "1"
requires-python = ">=3.11"
dependencies = ["six"]
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
"""
FLOW = '[steps.parts]\neach = "in/*"\ncommand = "cp {} $RAFTOS_RESULT"\ncpu = 0.25\n'


def until_start_s(program: str, arguments: str, home: Path) -> float:
    """The time until the script, which prints the time, has started."""
    command = [str(Path(sys.executable).with_name(program)), *arguments.split()]
    started_s = time.time()
    environment = {**os.environ, "RAFTOS_HOME": str(home)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(done.stderr)
    return float(done.stdout) - started_s


def edit_one_file(cluster: Raftos, home: Path, count: int) -> None:
    for number in range(count):
        file = Path(f"src/app/part{number // 100}/module{number}.py")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"# {number}".ljust(4096))
    Path("src/app/__init__.py").touch()
    Path("pyproject.toml").write_text(PYPROJECT)
    Path("main.py").write_text("import app, six, time; print(time.time())")
    subprocess.run(["git", "init", "--quiet"], check=True)
    until_start_s("uv", "run main.py", home)
    print(f"{count:,} files, first run: {until_start_s('raftos', 'run --project . main.py', home):.1f} s")
    before = staged_versions(cluster)
    rounds = []
    for turn in range(ROUNDS):
        Path("src/app/__init__.py").write_text(f"TURN = {turn}")
        ours_s = until_start_s("raftos", "run --project . main.py", home)
        rounds.append((ours_s, until_start_s("uv", "run main.py", home)))
    ours_s, uv_s = map(statistics.median, zip(*rounds, strict=True))
    sent = len(staged_versions(cluster) - before) / ROUNDS
    print(
        f"after one edit: raftos run {ours_s:.2f} s, uv run {uv_s:.2f} s (+{ours_s - uv_s:.2f} s; "
        f"target +2); {sent:g} files sent (target 3: the edited one, the file list and the manifest)"
    )


def reuse_flow(cluster: Raftos, count: int) -> None:
    Path("in").mkdir()
    for number in range(count):
        Path(f"in/{number}").write_text(str(number))
    Path("flow.toml").write_text(FLOW)
    run = cluster.cli("flow", "run", "flow.toml", "--detach").strip()
    while json.loads(cluster.cli("flow", "show", run, "-o", "json"))["state"] == "running":
        time.sleep(2)
    before = set(cluster.cli("task", "ls", "-o", "name").split())
    started_s = time.monotonic()
    cluster.cli("flow", "run", "flow.toml", "--reuse", run)
    took_s = time.monotonic() - started_s
    started = set(cluster.cli("task", "ls", "-o", "name").split()) - before
    print(f"{count:,} items reused: {took_s:.1f} s, {len(started)} tasks started (target 0)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", type=int, nargs="?", default=5_000)
    parser.add_argument("items", type=int, nargs="?", default=1_000)
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name, closing(Raftos(home := Path(name) / "home")) as cluster:
        cluster.start()
        (project := Path(name, "project")).mkdir()
        with chdir(project):
            edit_one_file(cluster, home, arguments.files)
        with chdir(name):
            reuse_flow(cluster, arguments.items)


if __name__ == "__main__":
    main()
