"""Small requests beside 50 stalled transfers on one member: `python -m bench.files.stalled [--tls]`.

Targets: a small GET takes at most 3 times its idle time, and the member stays under 250 MiB.
Exits 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import os
import re
import ssl
import sys
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

from bench.harness.figures import parse_when_idle
from bench.harness.raftos_cluster import Raftos

MIB = 1024 * 1024
URL = "/v1/files/content"
STALLED = 50
SAMPLES = 200
SETTLE_S = 3.0
MAX_RATIO = 3.0
MAX_MIB = 250


class Member:
    """HTTP connections to the leader of a dev cluster."""

    def __init__(self, cluster: Raftos) -> None:
        self._node = cluster.nodes()[0]
        self._headers = {"Authorization": f"Bearer {cluster.cli('token', 'show').strip()}"}

    def connect(self) -> HTTPConnection:
        url = urlsplit(self._node.endpoint)
        if url.scheme == "http":
            return HTTPConnection(url.netloc, timeout=60)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # A throwaway cluster on loopback.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        return HTTPSConnection(url.netloc, timeout=60, context=context)

    def median_ms(self, method: str, path: str, body: bytes | None = None, samples: int = SAMPLES) -> float:
        times_ms = []
        with closing(self.connect()) as connection:
            for _ in range(samples):
                began_s = time.perf_counter()
                connection.request(method, URL + path, body, self._headers)
                response = connection.getresponse()
                content = response.read()
                assert response.status == 200, content
                times_ms.append((time.perf_counter() - began_s) * 1000)
        return median(times_ms)

    def stall(self, method: str) -> HTTPConnection:
        """Start a 100 MiB transfer and stop within its first chunks."""
        connection = self.connect()
        if method == "GET":
            connection.request("GET", f"{URL}/large", headers=self._headers)
        else:
            headers = {**self._headers, "Content-Length": str(100 * MIB)}
            connection.request("PUT", f"{URL}/stalled", os.urandom(3 * MIB), headers)
        return connection

    def peak_mib(self) -> float:
        [kib] = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{self._node.pid}/status").read_text())
        return int(kib) / 1024


def measure(member: Member, readers: int) -> bool:
    """Print the figures for one mix of readers and writers; whether they meet the targets."""
    body = os.urandom(100_000)
    idle_ms = member.median_ms("GET", "/small")
    idle_put_ms = member.median_ms("PUT", "/put", body, 20)
    with ExitStack() as stack:
        for number in range(STALLED):
            stack.enter_context(closing(member.stall("GET" if number < readers else "PUT")))
        time.sleep(SETTLE_S)
        get_ms = member.median_ms("GET", "/small")
        put_ms = member.median_ms("PUT", "/put", body, 20)
    peak_mib = member.peak_mib()
    print(
        f"{readers} readers, {STALLED - readers} writers: GET of 2 bytes {get_ms:.2f} ms "
        f"({get_ms / idle_ms:.1f} x idle), PUT of 100 kB {put_ms:.1f} ms "
        f"({put_ms / idle_put_ms:.1f} x idle), peak memory {peak_mib:.0f} MiB"
    )
    return get_ms <= MAX_RATIO * idle_ms and peak_mib < MAX_MIB


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tls", action="store_true")
    arguments = parse_when_idle(parser)
    with TemporaryDirectory() as folder, closing(Raftos(Path(folder, "home"))) as cluster:
        cluster.start(*["--tls"] * arguments.tls)
        member = Member(cluster)
        member.median_ms("PUT", "/small", b"hi", 1)
        member.median_ms("PUT", "/large", os.urandom(100 * MIB), 1)
        met = []
        for readers in (STALLED, 0, STALLED // 2):
            time.sleep(SETTLE_S)
            met.append(measure(member, readers))
    return 0 if all(met) else 1


if __name__ == "__main__":
    sys.exit(main())
