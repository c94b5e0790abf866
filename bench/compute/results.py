"""`--update` and `--watch` beside many results that are up to date, and a plain batch against 0.12.0."""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir, closing
from functools import partial
from pathlib import Path
from unittest.mock import patch

from bench.compute.jobs import wall_s
from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import AsyncClient, Client
from raftos.client.contexts import resolve
from raftos.client.flows.records import ACTIVE
from raftos.launcher.layout import LAUNCHER_LABEL
from raftos.state.domains.tasks import CORE
from raftos_cli.bench.tasks import ACTING, acting, report
from tests.compat.releases import PREVIOUS, build

ROUNDS = 3
BATCH_ROUNDS = 9
"""Single rounds differ by 20%, and the bound is 10%."""
BATCH_ITEMS = 100
WAIT_S = 300
POLL_S = 0.02
SCRIPT = 'cp "$1" "$RAFTOS_OUTPUT"\n'
SNAKEFILE = """
rule all:
    input: expand("out/{name}", name=glob_wildcards("in/{name}").name)

rule copy:
    input: "in/{name}"
    output: "out/{name}"
    shell: "cp {input} {output}"
"""


def options(folder: str) -> list[str]:
    return ["--each-file", f"/{folder}/*", "--output-to", f"/{folder}-out", "--cpu", "0.5"]


def update(cluster: Raftos, *more: str) -> str:
    return cluster.cli("run", "copy.sh", *options("full"), "--name", "full", "--update", *more, "--", "{}")


def write_files(directory: Path, count: int) -> None:
    directory.mkdir(parents=True)
    for number in range(count):
        (directory / str(number)).write_text(str(number))


def compared(
    what: str, ours: Callable[[], float], peer: Callable[[], float], wanted: float, rounds: int = ROUNDS
) -> Row:
    """Time both in turns. The first turn only warms up."""
    turns = [(ours(), peer()) for _ in range(rounds + 1)][1:]
    ratios = [own_s / peer_s for own_s, peer_s in turns]
    ours_s, peer_s = map(median, zip(*turns, strict=True))
    return Row(what, ours_s, "s", peer_s, wanted, at_most=True, spread=(min(ratios), max(ratios)))


def against_snakemake(cluster: Raftos, count: int) -> Row:
    for name in ("in", "out"):
        write_files(Path("snakemake", name), count)
    Path("snakemake/Snakefile").write_text(SNAKEFILE)

    def dry_run() -> None:
        output = subprocess.check_output(["snakemake", "-n"], cwd="snakemake", stderr=subprocess.STDOUT)
        if b"Nothing to be done" not in output:
            raise RuntimeError("Snakemake has found work, so the figures would not be comparable")

    what = "`--update` with nothing to do, against Snakemake's dry run"
    return compared(what, partial(wall_s, partial(update, cluster)), partial(wall_s, dry_run), 0.5)


def wait_for(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise RuntimeError(f"the cluster has not reached the expected state within {WAIT_S} s")
        time.sleep(POLL_S)


def arrival_s(client: Client, folder: str) -> float:
    def is_idle() -> bool:
        return all(each.last and each.last.state == "succeeded" for each in client.triggers.list())

    wait_for(is_idle)
    time.sleep(1 - time.time() % 1 + 0.5)  # Events are matched once a second, so this is the mean delay.
    name = f"new-{time.time_ns()}"
    began_s = time.monotonic()
    client.files.put(f"/{folder}/{name}", b"new")
    wait_for(lambda: client.files.version(f"/{folder}-out/{name}"))
    return time.monotonic() - began_s


def against_empty_folder(cluster: Raftos) -> Row:
    for name in ("full", "empty"):
        cluster.cli("trigger", "add", name, "--watch", "--script", "copy.sh", *options(name), "--", "{}")
    with Client() as client:
        what = "one arrival until its result, against an empty folder"
        row = compared(what, partial(arrival_s, client, "full"), partial(arrival_s, client, "empty"), 1.5)
    for name in ("full", "empty"):
        cluster.cli("trigger", "rm", name)
    return row


def against_previous_release(directory: Path) -> Row:
    write_files(Path("batch"), BATCH_ITEMS)
    previous = build(PREVIOUS, directory / "release")
    pythons = {"current": sys.executable, "previous": str(previous.bin / "python")}
    batches = []
    with ExitStack() as stack:
        for name, python in pythons.items():
            cluster = stack.enter_context(closing(Raftos(directory / name, python)))
            cluster.start()
            cluster.cli("fs", "put", "-r", "batch", "/batch")
            batches.append(
                partial(wall_s, partial(cluster.cli, "run", "copy.sh", *options("batch"), "--", "{}"))
            )
        what = f"a batch of {BATCH_ITEMS} with `--output-to`, against 0.12.0"
        return compared(what, batches[0], batches[1], 1.1, BATCH_ROUNDS)


async def fill(count: int) -> None:
    """Store inputs and their results. A simulated node reports the tasks, whose outputs are ready."""
    async with AsyncClient(timeout_s=WAIT_S) as client:
        await client.files.put_many([(f"/full/{number}", str(number).encode()) for number in range(count)])
        job = await client.jobs.submit(
            "copy.sh", ["{}"], each_file="/full/*", output_to="/full-out", name="full", where=ACTING
        )
        folder = await client.jobs.folder(job.id)
        outputs = [
            (f"{folder}/{task.id}/1/output/{Path(task.item or '').name}", b"result")
            async for task in client.tasks.list(submission=job.id)
        ]
        await client.files.put_many(outputs)
        labels = {**ACTING, LAUNCHER_LABEL: "yes"}
        async with acting(resolve(None, None, None), 1, {"cpu": 10 * CORE}, labels) as actors:
            while (await client.tasks.show(job.id)).state in ACTIVE:
                await report(actors)
                await asyncio.sleep(POLL_S)


def remove_simulated_node() -> None:
    """Remove the agent, which would keep an admin's trigger from running its steps."""
    with Client() as client:
        wait_for(lambda: client.machines.show("dry-0").state == "down")
        client.machines.forget("dry-0")


def rows(directory: Path, count: int) -> Iterator[Row]:
    Path("copy.sh").write_text(SCRIPT)
    home = directory / "home"
    with closing(Raftos(home)) as cluster, patch.dict(os.environ, RAFTOS_HOME=str(home)):
        cluster.start()
        asyncio.run(fill(count))
        remove_simulated_node()
        if f"{count:,} up to date" not in update(cluster, "--dry-run"):
            raise RuntimeError("some items are out of date, so the figures would not be comparable")
        yield against_snakemake(cluster, count)
        yield against_empty_folder(cluster)
    yield against_previous_release(directory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("items", type=int, nargs="?", default=20_000)
    arguments = parse_when_idle(parser)
    if not shutil.which("snakemake"):
        sys.exit("Snakemake is missing; run `pip install snakemake`")
    print(HEAD)
    with tempfile.TemporaryDirectory() as name, chdir(name):
        for row in rows(Path(name), arguments.items):
            print(line(row), flush=True)


if __name__ == "__main__":
    main()
