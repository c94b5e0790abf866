"""Reads while the client's member is frozen: `python -m bench.files.frozen_member`.

Target: a small file takes at most 3 times as long as a key. Exits 1 if the target is missed.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from statistics import median

from bench.harness.figures import parse_when_idle
from raftos import Client
from raftos.testing import Cluster

SAMPLES = 3
MAX_RATIO = 3.0


def failover_s(cluster: Cluster, read: Callable[[Client], object]) -> float:
    member = min(set(cluster.members) - {cluster.leader()})
    first = cluster.endpoints[cluster.members.index(member)]
    client = cluster.client(endpoints=list(dict.fromkeys([first, *cluster.endpoints])))
    read(client)
    cluster.pause(member)
    try:
        began_s = time.perf_counter()
        read(client)
        return time.perf_counter() - began_s
    finally:
        cluster.resume(member)


def main() -> int:
    parse_when_idle(argparse.ArgumentParser(description=__doc__))
    with Cluster() as cluster:
        client = cluster.client()
        client.kv.put("key", b"small")
        with client.files.open("/file", "wb") as file:
            file.write(b"small")
        key_s = median(failover_s(cluster, lambda each: each.kv.get("key")) for _ in range(SAMPLES))
        file_s = median(failover_s(cluster, lambda each: each.files.cat("/file")) for _ in range(SAMPLES))
    print(f"key {key_s:.2f} s, file {file_s:.2f} s ({file_s / key_s:.1f} x)")
    return int(file_s > MAX_RATIO * key_s)


if __name__ == "__main__":
    sys.exit(main())
