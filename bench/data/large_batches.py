"""A member's peak memory while 16 clients each request 2 GB in one batch."""

from __future__ import annotations

import argparse
import re
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from urllib.request import Request, urlopen

import msgspec

from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos
from raftos import Client

CLIENTS = 16
VALUE_BYTES = 2**20


def download(request: Request) -> int:
    with urlopen(request, timeout=60) as response:
        return sum(map(len, iter(lambda: response.read(VALUE_BYTES), b"")))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--items", type=int, default=2_000)
    items = parse_when_idle(parser).items
    with tempfile.TemporaryDirectory() as name, closing(Raftos(Path(name, "home"))) as cluster:
        cluster.start()
        node = cluster.nodes()[0]
        token = cluster.cli("token", "show").strip()
        with Client([node.endpoint], token=token) as client:
            client.kv.put("large", bytes(VALUE_BYTES))
        body = msgspec.msgpack.encode({"items": [{"query": {"type": "kv.get", "key": "large"}}] * items})
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/msgpack"}
        request = Request(f"{node.endpoint}/v1/batch", body, headers)
        began_s = time.perf_counter()
        with ThreadPoolExecutor(CLIENTS) as pool:
            sizes = list(pool.map(download, [request] * CLIENTS))
        took_s = time.perf_counter() - began_s
        if min(sizes) < items * VALUE_BYTES:
            raise RuntimeError(f"a response had only {min(sizes)} bytes")
        [peak_kib] = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{node.pid}/status").read_text())
        print(f"{sum(sizes) / 1e9:.1f} GB in {took_s:.0f} s; peak {int(peak_kib) >> 10} MiB")


if __name__ == "__main__":
    main()
