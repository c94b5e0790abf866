"""What a connection costs after three rotations of the cluster secret, against a cluster without any.

    python -m bench.security.links

Starts two clusters of one member, and measures them in turns. A new process also imports the libraries.
"""

from __future__ import annotations

import argparse
import os
import secrets
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import Client
from raftos.client.http import trust

ROTATIONS = 3
PROGRAM = "import raftos; raftos.Client().access.whoami()"


def start(cluster: Raftos, rotations: int) -> dict[str, dict[str, str]]:
    """Return the variables of a client with a context, and of one with a token from before the rotations."""
    cluster.cli("dev", "start", "--nodes", "1", "--detach")
    token = cluster.cli("token", "create", "--role", "viewer").strip()
    [secret_file] = cluster.folder.rglob("secret")
    for _ in range(rotations):
        old = secret_file.read_text().strip()
        new = secrets.token_hex(32)
        for lines in ((new, old), (new,)):
            secret_file.write_text("\n".join(lines))
            cluster.cli("dev", "stop")
            cluster.cli("dev", "start", "--detach")
            time.sleep(1)  # The member reports its secrets.
    cluster.cli("whoami")
    context = {"RAFTOS_HOME": str(cluster.folder), "RAFTOS_TOKEN": ""}
    return {"context": context, "token": {**context, "RAFTOS_TOKEN": token}}


def connect() -> None:
    trust._trusted.clear()  # noqa: SLF001 - as in a new process
    with Client() as client:
        client.access.whoami()


def run_process() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)


def time_s(step: Callable[[], None], variables: dict[str, str]) -> float:
    os.environ.update(variables)
    began_s = time.perf_counter()
    step()
    return time.perf_counter() - began_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    rounds = range(parse_when_idle(parser).rounds)
    os.environ["RAFTOS_DEV_TLS"] = "1"
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        plain = start(stack.enter_context(closing(Raftos(Path(folder, "plain")))), 0)
        rotated = start(stack.enter_context(closing(Raftos(Path(folder, "rotated")))), ROTATIONS)
        for kind, target in (("context", 1.2), ("token", 2)):
            for name, step in (("connection", connect), ("new process", run_process)):
                ratios = [time_s(step, rotated[kind]) / time_s(step, plain[kind]) for _ in rounds]
                spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
                print(f"{name} with a {kind}: {statistics.median(ratios):.2f} x ({spread}); target {target}")


if __name__ == "__main__":
    main()
