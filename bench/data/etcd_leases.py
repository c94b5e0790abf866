"""How late a dead holder's lock ends beside many short leases: `python -m bench.data.etcd_leases`."""

from __future__ import annotations

import argparse
import json
import tempfile
import threading
import time
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from bench.harness.figures import HEAD, Row, line, parse_when_idle
from bench.harness.raftos_cluster import Raftos

CLIENTS = 32
"""Enough that each has time for a commit between two grants."""
LOCK_TTL_S = 10
SHORT_TTL_S = 3
GIVE_UP_S = 40
KEY = b64encode(b"lock").decode()


def call(connection: HTTPConnection, method: str, **request: object) -> Any:
    connection.request("POST", f"/v3/{method}", json.dumps(request))
    response = connection.getresponse()
    body = response.read()
    if response.status != 200:
        raise RuntimeError(f"{method} failed: {body!r}")
    return json.loads(body)


def grant_leases(endpoint: str, interval_s: float, stop: threading.Event) -> int:
    """Grant short leases at a fixed rate until `stop` is set, and return their number."""
    began_s = time.monotonic()
    count = 0
    with closing(HTTPConnection(endpoint, timeout=30)) as connection:
        while not stop.wait(began_s + count * interval_s - time.monotonic()):
            call(connection, "lease/grant", TTL=SHORT_TTL_S)
            count += 1
    return count


def lock_lifetime_s(endpoint: str) -> float:
    with closing(HTTPConnection(endpoint, timeout=30)) as connection:
        began_s = time.monotonic()
        lease = call(connection, "lease/grant", TTL=LOCK_TTL_S)["ID"]
        call(connection, "kv/put", key=KEY, lease=lease)
        while call(connection, "kv/range", key=KEY).get("kvs") and time.monotonic() - began_s < GIVE_UP_S:
            time.sleep(0.02)
    return time.monotonic() - began_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--per-second", type=int, default=1_000, help="short leases to grant")
    per_second = parse_when_idle(parser).per_second
    stop = threading.Event()
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name))) as cluster:
        cluster.set_variable("RAFTOS_ETCD_OPEN", "true")
        cluster.start("--etcd")
        leader_config = Path(name) / "dev/data" / cluster.nodes()[0].name / "member.json"
        endpoint = json.loads(leader_config.read_text())["etcd_listen"]
        with ThreadPoolExecutor(CLIENTS) as pool:
            counts = [pool.submit(grant_leases, endpoint, CLIENTS / per_second, stop) for _ in range(CLIENTS)]
            try:
                lifetime_s = lock_lifetime_s(endpoint)
            finally:
                stop.set()
    rate = sum(count.result() for count in counts) / lifetime_s
    late = f"a lock's time beyond its TTL, beside {rate:,.0f} short leases a second"
    print(HEAD)
    print(line(Row(late, lifetime_s - LOCK_TTL_S, "s", None, 2, at_most=True)))


if __name__ == "__main__":
    main()
