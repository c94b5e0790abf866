"""Benchmark of large input and output: a table of many keys, and a CSV file at the size limit.

    python -m bench.interfaces.input --keys 100000 --csv-mib 256

Starts its own three-member cluster. Prints one JSON object per measurement. The targets are that `kv ls`
takes at most 3 x as long as `kv ls -o name`, and reading a CSV file at most 6 x its size in memory.
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos

COLUMNS = 10
READ_CSV = """
import re, sys
from pathlib import Path
from raftos.bundled.table import Table

def peak_kib():
    return int(re.search(r"VmHWM:\\s*(\\d+)", Path("/proc/self/status").read_text())[1])

before_kib = peak_kib()
Table(Path(sys.argv[1])).dataset(None)
print(peak_kib() - before_kib)
"""


def list_keys(folder: Path, count: int) -> dict[str, float]:
    """The best of three wall times for each output format."""
    file = folder / "keys.jsonl"
    file.write_text("".join(f'{{"key": "key-{n:07}", "value": "value {n}"}}\n' for n in range(count)))
    cluster = Raftos(folder / "home")

    def seconds(form: str, header_lines: int) -> float:
        began_s = time.perf_counter()
        if len(cluster.cli("kv", "ls", "key-", "-o", form).splitlines()) != count + header_lines:
            raise RuntimeError(f"`kv ls -o {form}` did not list {count} keys")
        return time.perf_counter() - began_s

    try:
        cluster.start()
        cluster.cli("kv", "import", str(file), "--format", "jsonl")
        table_s, name_s = (min(seconds(*form) for _ in range(3)) for form in (("table", 1), ("name", 0)))
    finally:
        cluster.cli("dev", "stop")
    return {"keys": count, "table_s": table_s, "name_s": name_s, "ratio": table_s / name_s}


def read_csv(folder: Path, size_bytes: int, digits: int) -> dict[str, float]:
    """The growth of peak memory from reading every column. One digit per cell is the worst case."""
    rng = random.Random(0)
    file = folder / "table.csv"
    header = ",".join(f"c{n}" for n in range(COLUMNS)) + "\n"
    block = "".join(
        ",".join(f"{rng.randrange(10**digits):0{digits}}" for _ in range(COLUMNS)) + "\n" for _ in range(1000)
    )
    with file.open("w") as stream:
        stream.writelines([header, *[block] * ((size_bytes - len(header)) // len(block))])
    began_s = time.perf_counter()
    peak_kib = int(subprocess.check_output([sys.executable, "-c", READ_CSV, file]))
    return {
        "csv_mib": file.stat().st_size / 2**20,
        "digits": digits,
        "seconds": time.perf_counter() - began_s,
        "peak_mib": peak_kib / 1024,
        "ratio": peak_kib * 1024 / file.stat().st_size,
    }


def report(figures: dict[str, float]) -> None:
    print(json.dumps({name: round(value, 2) for name, value in figures.items()}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--csv-mib", type=int, default=256)
    parser.add_argument("--digits", type=int, nargs="+", default=[7, 1], help="digits in a cell of the CSV")
    arguments = parse_when_idle(parser)
    with tempfile.TemporaryDirectory() as folder:
        report(list_keys(Path(folder), arguments.keys))
        for digits in arguments.digits:
            report(read_csv(Path(folder), arguments.csv_mib << 20, digits))


if __name__ == "__main__":
    main()
