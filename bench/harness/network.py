"""Emulates distance between members and slow disks, in the same way for raftos and for etcd.

A proxy (`peers/delay.go`) delays both directions of a connection by half the round trip. It adds no loss and
no rate limit. `strace` delays the return of each `fsync` and `fdatasync`.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tests.ports import free_port

PEERS = Path(__file__).parents[1] / "peers"

# Members listen on NEAR, and the proxy on the same ports of FAR, which raftos accepts as a Host header.
NEAR = "127.0.0.2"
FAR = "127.0.0.1"


class Network:
    """The conditions of one benchmark. The proxy is built in `folder`, and `close()` stops it."""

    def __init__(self, folder: Path, round_trip_ms: float, sync_ms: float = 0) -> None:
        self._program = folder / "delay"
        self._round_trip_ms = round_trip_ms
        self._sync_ms = sync_ms
        self._proxies: list[subprocess.Popen[bytes]] = []

    def ports(self, count: int) -> list[int]:
        """Return free ports, and forward them from FAR to NEAR with the delay."""
        if not self._program.exists():
            subprocess.run([PEERS / "build.sh", self._program, "delay"], check=True)
        ports = [free_port() for _ in range(count)]
        command = [str(self._program), f"{self._round_trip_ms / 2}ms", *map(str, ports)]
        proxy = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._proxies.append(proxy)
        assert proxy.stdout is not None
        if proxy.stdout.readline() != b"ready\n":
            raise RuntimeError("the delaying proxy did not start; see its output above")
        return ports

    def with_slow_syncs(self, command: Sequence[str]) -> list[str]:
        """Return the command that runs a member with delayed syncs."""
        if not self._sync_ms:
            return list(command)
        inject = f"inject=fsync,fdatasync:delay_exit={int(self._sync_ms * 1000)}"
        return ["strace", "-f", "-qq", "--seccomp-bpf", "-o", os.devnull, "-e", "trace=fsync,fdatasync",
                "-e", inject, *command]  # fmt: skip

    def close(self) -> None:
        for proxy in self._proxies:
            proxy.communicate(timeout=10)


def spawn(command: Sequence[str], log_file: Path) -> subprocess.Popen[bytes]:
    """Start a member in a process group of its own, which includes `strace` if that is used."""
    with log_file.open("ab") as log:
        return subprocess.Popen(command, stdout=log, stderr=log, process_group=0)


def kill(process: subprocess.Popen[bytes]) -> None:
    """Kill a member that `spawn` started, unless it was killed before."""
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
