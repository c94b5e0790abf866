# /// script
# requires-python = ">=3.11"
# dependencies = ["distributed==2026.11.0", "dnspython==2.9.2"]
# ///
"""One part of a standing Dask cluster: `scheduler`, `worker` or `client`. `$DNS` is a member's IP:PORT."""

import asyncio
import os
import sys
from pathlib import Path

from distributed import Client, Scheduler, Security, Worker
from dns.resolver import make_resolver_at


def find_scheduler() -> str:
    host, _, port = os.environ["DNS"].rpartition(":")
    resolver = make_resolver_at(host, int(port))
    record = resolver.resolve("dask.service.raftos.", "SRV")[0]
    return f"tls://{resolver.resolve(record.target)[0]}:{record.port}"


async def serve(role: str, security: Security) -> None:
    options = {
        "host": os.environ["RAFTOS_TASK_ADDRESS"],
        "port": int(os.environ["PORT"]),
        "protocol": "tls",
        "security": security,
        "dashboard_address": "127.0.0.1:0",
    }
    if role == "scheduler":
        server = Scheduler(dashboard=False, **options)
    else:
        server = Worker(find_scheduler(), nthreads=1, death_timeout=30, local_directory=".", **options)
    async with server:
        await server.finished()


def main(role: str) -> None:
    Path("dask.pem").write_text(os.environ["DASK_PEM"])
    certificates = {f"tls_{each}_cert": "dask.pem" for each in ("scheduler", "worker", "client")}
    security = Security(require_encryption=True, tls_ca_file="dask.pem", **certificates)
    if role == "client":
        with Client(find_scheduler(), security=security) as client:
            print(client.submit(sum, client.map(lambda number: number**2, range(100))).result(timeout=60))
    else:
        asyncio.run(serve(role, security))


main(sys.argv[1])
