"""The etcd gateway's rates against etcd's, both through etcd's Go client: `python -m bench.data.etcd_grpc`.

Every call has a deadline. The two systems take turns, and each figure is the median of the rounds.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import msgspec

from bench.harness.etcd import Etcd
from bench.harness.figures import HEAD, Load, Row, line, median, parse_when_idle
from bench.harness.network import PEERS
from bench.harness.raftos_cluster import Raftos
from bench.harness.team import PASSWORD, USER, TeamEtcd, TeamRaftos


class Case(NamedTuple):
    what: str
    options: str
    max_time: float | None = None
    """The target for raftos's time, as a multiple of etcd's."""
    on_follower: bool = False


CASES = (
    Case("gets, 64 in flight", "-op=get", 1.8),
    Case("ranges of 100 keys, 16 in flight", "-op=range -in-flight=16", 1.8),
    Case("puts, 64 in flight", "-op=put", 1.8),
    Case("puts to 1,000 watches, one at a time", "-op=fanout", 3.0),
    Case("gets through a follower", "-op=get", on_follower=True),
    Case("puts through a follower", "-op=put", on_follower=True),
)
PLAIN = (
    *(Case(f"{case.what}, without TLS and logins", case.options) for case in CASES[:3]),
    # Each connection would log in, and hashing the passwords would take longer than all other cases.
    Case("gets on 200 connections, without TLS and logins", "-op=get -in-flight=200 -connections=200"),
    Case("puts on 200 connections, without TLS and logins", "-op=put -in-flight=200 -connections=200"),
)


class Comparison(NamedTuple):
    program: Path
    rounds: int
    seconds: float

    def rows(self, cases: Sequence[Case], ours: Raftos, peer: Etcd, login: str = "") -> Iterator[Row]:
        for case in cases:
            number = (peer.leader() + case.on_follower) % len(peer.endpoints)
            endpoints = _etcd_endpoint(ours, on_follower=case.on_follower), peer.endpoints[number]
            options = [*case.options.split(), f"-login={login}"]
            rates = [[self._rate(each, options) for each in endpoints] for _ in range(self.rounds)]
            own, other = map(median, zip(*rates, strict=True))
            ratios = [own_rate / other_rate for own_rate, other_rate in rates]
            yield Row(
                what=case.what,
                ours=own,
                unit="/s",
                peer=other,
                wanted=round(1 / case.max_time, 2) if case.max_time else None,
                note=f"{other / own:.2f} times etcd's time",
                spread=(min(ratios), max(ratios)),
            )

    def _rate(self, endpoint: str, options: list[str]) -> float:
        command = [str(self.program), f"-endpoints={endpoint}", f"-duration={self.seconds}s", *options]
        done = subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=120)
        return msgspec.json.decode(done.stdout, type=Load).check().ops_per_s


def _etcd_endpoint(cluster: Raftos, *, on_follower: bool) -> str:
    node = cluster.nodes()[on_follower]
    config = json.loads((cluster.folder / "dev/data" / node.name / "member.json").read_text())
    return f"{'https' if config.get('tls') else 'http'}://{config['etcd_listen']}"


def plain_rows(folder: Path, comparison: Comparison) -> Iterator[Row]:
    with closing(Raftos(folder / "raftos")) as ours, closing(Etcd(folder / "etcd")) as peer:
        ours.set_variable("RAFTOS_ETCD_OPEN", "true")
        ours.start("--etcd")
        peer.start()
        yield from comparison.rows(PLAIN, ours, peer)


def team_rows(folder: Path, comparison: Comparison) -> Iterator[Row]:
    with closing(TeamRaftos(folder / "raftos")) as ours, closing(TeamEtcd(folder / "etcd")) as peer:
        ours.start("--etcd")
        peer.start()
        yield from comparison.rows(CASES, ours, peer, f"{USER}:{PASSWORD}")
        for op in ("put", "get"):
            rates = [ours.load(op, 64, comparison.seconds).ops_per_s for _ in range(comparison.rounds)]
            yield Row(f"{op}s of the native API, 64 in flight", median(rates), "/s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.5, help="of each turn")
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as name:
        comparison = Comparison(Path(name) / "etcd_load", arguments.rounds, arguments.seconds)
        subprocess.run([PEERS / "build.sh", comparison.program], check=True)
        print(HEAD)
        for rows in (team_rows, plain_rows):
            for row in rows(Path(name) / rows.__name__, comparison):
                print(line(row), flush=True)


if __name__ == "__main__":
    main()
