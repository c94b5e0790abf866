"""Configures and runs the real daemon of a single-member cluster."""

from __future__ import annotations

import http.client
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from raftos.config import Config, Voter
from raftos.security.keys import administrator
from tests.ports import free_port

SECRET = "ab" * 32


def configured(directory: Path, **changes: Any) -> Config:
    """The configuration of a single-member cluster; also writes its secret file."""
    secret = directory / "secret"
    secret.write_text(SECRET)
    secret.chmod(0o600)
    api, peer = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    config = Config(
        cluster="test",
        cluster_id="c1",
        member_id="m1",
        name="n1",
        data_dir=str(directory / "data"),
        secret_file=str(secret),
        voters=(Voter("m1", "n1", peer, f"http://{api}"),),
        peer_address=peer,
        api_address=api,
    )
    return msgspec.structs.replace(config, **changes)


def command(directory: Path, config: Config) -> list[str]:
    file = directory / "member.json"
    file.write_bytes(msgspec.json.encode(config))
    return [sys.executable, "-m", "raftos", "--config", str(file)]


@contextmanager
def daemon(directory: Path, config: Config) -> Iterator[subprocess.Popen[bytes]]:
    """Run a daemon until it is ready, and kill it after the block."""
    log = (directory / "log").open("wb")
    process = subprocess.Popen(command(directory, config), stderr=log, stdout=log)
    try:
        deadline = time.monotonic() + 20
        while request(config, "GET", "/readyz")[0] != 200:
            assert process.poll() is None, (directory / "log").read_text()
            assert time.monotonic() < deadline
            time.sleep(0.02)
        yield process
    finally:
        process.kill()
        process.wait()
        log.close()


def request(config: Config, method: str, target: str, body: dict[str, Any] | None = None) -> tuple[int, Any]:
    """Send an HTTP request; return its status and JSON body, or (0, None) if the connection fails."""
    connection = http.client.HTTPConnection(config.api_address, timeout=5)
    headers = {
        "Authorization": f"Bearer {administrator(bytes.fromhex(SECRET))}",
        "Content-Type": "application/json",
    }
    try:
        connection.request(method, target, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    except ConnectionError:
        return 0, None
    finally:
        connection.close()
