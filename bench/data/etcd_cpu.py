"""The etcd gateway against etcd, both through etcd's Go client: `python -m bench.data.etcd_cpu`.

Each figure is the CPU time of all three members for one operation.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

from bench.harness.etcd import Etcd
from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from bench.harness.network import PEERS
from bench.harness.raftos_cluster import Raftos
from bench.steady import wait_until_quiet

LARGE = "-prefix=/large/ -keys=5000 -value-bytes=2048"
LOADS = (
    ("put, 256 bytes, 64 in flight", "-op=put -in-flight=64", 5.5),
    ("get, 64 in flight", "-op=get -in-flight=64", 2.5),
    ("single put", "-op=put", 2.0),
    ("list 5,000 keys of 2 KiB, in pages", f"-op=list {LARGE}", 3.0),
    ("conditional put, 2 KiB, 60 watches", f"-op=swap {LARGE} -in-flight=64 -idle-watches=59 -watched", 2.0),
)

Run = Callable[[str], float]


def cpu_ms(program: Path, endpoint: str, pids: list[int], options: str) -> float:
    command = [str(program), f"-endpoint={endpoint}", f"-pids={','.join(map(str, pids))}", *options.split()]
    return float(subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=600).stdout)


def in_turns(rounds: int, *measures: Callable[[], float]) -> list[float]:
    return list(map(median, zip(*([measure() for measure in measures] for _ in range(rounds)), strict=True)))


def rows(cluster: Raftos, ours: Run, peer: Run, rounds: int) -> Iterator[Row]:
    for run in (ours, peer):
        run("-op=fill")
        run(f"-op=fill {LARGE}")
    for what, options, target in LOADS:
        own, other = in_turns(rounds, partial(ours, options), partial(peer, options))
        yield Row(what, own, "ms", other, target, at_most=True)
    watched, alone = in_turns(rounds, partial(ours, "-idle-watches=1000"), partial(ours, ""))
    yield Row("single put with 1,000 idle watches, and without", watched, "ms", alone, 1.2, at_most=True)
    pages = []
    for keys in (20_000, 200_000):
        ours(f"-op=fill -prefix=/many/ -keys={keys}")
        wait_until_quiet(cluster)  # Otherwise the CPU time includes the snapshot that the fill caused.
        pages += in_turns(rounds, partial(ours, f"-op=page -prefix=/many/ -keys={keys}"))
    yield Row(
        "500 keys at a past revision, of 200,000 and 20,000", pages[1], "ms", pages[0], 1.1, at_most=True
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    rounds = parse_when_idle(parser).rounds
    with (
        tempfile.TemporaryDirectory() as name,
        closing(Raftos(Path(name) / "raftos")) as ours,
        closing(Etcd(Path(name) / "etcd")) as peer,
    ):
        subprocess.run([PEERS / "build.sh", program := Path(name) / "etcd_cpu", "etcd_cpu"], check=True)
        ours.set_variable("RAFTOS_ETCD_OPEN", "true")
        ours.start("--etcd")
        peer.start()
        leader_config = Path(name) / "raftos/dev/data" / ours.nodes()[0].name / "member.json"
        endpoint = json.loads(leader_config.read_text())["etcd_listen"]
        run_ours = partial(cpu_ms, program, endpoint, ours.pids())
        run_peer = partial(cpu_ms, program, peer.endpoints[peer.leader()], peer.pids())
        print(HEAD)
        for row in rows(ours, run_ours, run_peer, rounds):
            print(line(row), flush=True)
        checked = subprocess.run(
            ["etcdctl", f"--endpoints={endpoint}", "check", "perf"],
            capture_output=True,
            text=True,
            check=False,
        )
        print(
            *(
                text
                for text in checked.stdout.splitlines()
                if text.startswith(("PASS", "FAIL", "Slowest", "Stddev"))
            ),
            sep="\n",
        )


if __name__ == "__main__":
    main()
