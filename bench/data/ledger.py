"""Transfers against `kv.put`, and how `verify` grows with the ledger.

    python -m bench.data.ledger

Starts three members, and keeps 256 requests in flight. The exports are generated, one transfer per block.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import uvloop

from bench.harness.figures import HEAD, Row, line, median, parse_when_idle
from bench.harness.raftos_cluster import Raftos
from bench.security.policies import KEYS, OPERATIONS, Operation, throughput
from raftos import AsyncClient
from raftos.client.ledger import Wallet
from raftos.state.domains.ledger import EXPORT_FORMAT, GENESIS, Block, ExportHeader, LedgerEntry, block_hash

HEADER_BYTES = 200


async def transfer_rows(endpoint: str, token: str, rounds: int) -> list[Row]:
    wallet = Wallet()
    operations: dict[str, Operation] = {
        "put": OPERATIONS["put"],
        "transfers": lambda client, name: client.ledger.transfer(name, f"signed/{name}", 1),
        "signed transfers": lambda client, name: client.ledger.transfer(
            f"signed/{name}", name, 1, wallet=wallet
        ),
    }
    rates: dict[str, list[float]] = {name: [] for name in operations}
    async with AsyncClient([endpoint], token=token) as client:
        for name in KEYS:
            await client.ledger.open(name, floor=-(10**9))
            await client.ledger.open(f"signed/{name}", floor=-(10**9), key=wallet.public_key)
        for _ in range(rounds):
            for name, operation in operations.items():
                rates[name].append(await throughput(client, operation, 1.0))
    targets = {"transfers": 0.4, "signed transfers": 0.15}
    return [
        Row(f"{name} against kv.put", median(rates[name]), "ops/s", median(rates["put"]), wanted)
        for name, wanted in targets.items()
    ]


def verify_cost(path: Path, count: int) -> tuple[float, float]:
    """The CPU microseconds per transfer, and the peak MiB, of `raftos ledger verify`."""
    previous = GENESIS
    with path.open("wb") as file:
        file.write(b" " * HEADER_BYTES + b"\n")
        entries = [LedgerEntry("open", "", name, name, -count, "credits") for name in "ab"]
        for height in range(1, count + 2):
            previous = block_hash(previous, height, height, entries)
            file.write(msgspec.json.encode(Block(height, height, entries, previous)) + b"\n")
            entries = [LedgerEntry("transfer", f"{height:028x}", "a", "b", 1, "credits")]
        file.seek(0)
        file.write(msgspec.json.encode(ExportHeader(EXPORT_FORMAT, count + 1, previous)))
    with subprocess.Popen([Path(sys.executable).with_name("raftos"), "ledger", "verify", path]) as process:
        _, status, used = os.wait4(process.pid, 0)
    assert status == 0
    return 1e6 * (used.ru_utime + used.ru_stime) / count, used.ru_maxrss / 1024


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--transfers", type=int, default=1_000_000, help="in the larger export")
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as folder:
        small, large = (verify_cost(Path(folder) / "export", arguments.transfers // part) for part in (10, 1))
        cluster = Raftos(Path(folder) / "home")
        try:
            cluster.start()
            rows = uvloop.run(
                transfer_rows(
                    cluster.nodes()[0].endpoint, cluster.cli("token", "show").strip(), arguments.rounds
                )
            )
        finally:
            cluster.cli("dev", "stop")
    for index, (what, unit) in enumerate((("CPU per transfer", "us"), ("memory", "MiB"))):
        rows.append(
            Row(f"verify, {what}, against a tenth", large[index], unit, small[index], 1.2, at_most=True)
        )
    print(HEAD, *map(line, rows), sep="\n")


if __name__ == "__main__":
    main()
