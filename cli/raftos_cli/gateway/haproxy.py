"""Runs HAProxy in master-worker mode, and reloads it with configurations that it has accepted."""

from __future__ import annotations

import fcntl
import os
import secrets
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from raftos.errors import Conflict, InvalidInput, RaftosError
from raftos_cli.gateway.configuration import CONFIG_FILE, STATS_SOCKET

LOAD_S, STOP_S, POLL_S = 30.0, 8.0, 0.02
SIGNAL_AGAIN_S = 3.0
"""The master ignores a reload while it finishes the previous one."""


def find_program(name: str) -> str:
    """Raises InvalidInput."""
    if not (found := shutil.which(name) or shutil.which(name, path="/usr/local/sbin:/usr/sbin")):
        raise InvalidInput(f"cannot find {name}; install HAProxy (`apt install haproxy`), or give --haproxy")
    return str(Path(found).absolute())


class HAProxy:
    """Owns `folder` until `close`. Raises Conflict if another gateway does."""

    def __init__(self, program: str, folder: Path) -> None:
        self._program = program
        self._folder = folder
        self._process: subprocess.Popen[bytes] | None = None
        self._descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._descriptor)
            raise Conflict(f"another gateway uses {folder}; choose another --dir") from None

    def require_alive(self) -> None:
        if self._process is not None and (code := self._process.poll()) is not None:
            raise RaftosError(f"HAProxy exited with code {code}; see its messages above")

    def load(self, files: dict[str, str]) -> None:
        """Start or reload, and return once these files are in use. Raises RaftosError, OSError."""
        generation = secrets.token_hex(8)
        self._install({**files, CONFIG_FILE: f"global\n  description {generation}\n{files[CONFIG_FILE]}"})
        signal_at, deadline = 0.0, time.monotonic() + LOAD_S
        if self._process is None:
            command, signal_at = [self._program, "-W", "-db", "-f", CONFIG_FILE], deadline
            # In its own group, because Ctrl-C would make it drop the requests in flight.
            self._process = subprocess.Popen(
                command, cwd=self._folder, stdin=subprocess.DEVNULL, process_group=0
            )
        while generation.encode() not in self._info():
            self.require_alive()
            if (now_s := time.monotonic()) >= deadline:
                raise RaftosError(f"HAProxy did not load its configuration within {LOAD_S:g} s")
            if now_s >= signal_at:
                self._process.send_signal(signal.SIGUSR2)
                signal_at = now_s + SIGNAL_AGAIN_S
            time.sleep(POLL_S)

    def close(self) -> None:
        """Stop, after the requests in flight or a timeout."""
        if (process := self._process) is not None:
            process.send_signal(signal.SIGUSR1)
            try:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(STOP_S)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        os.close(self._descriptor)

    def _install(self, files: dict[str, str]) -> None:
        with tempfile.TemporaryDirectory(dir=self._folder) as staging:
            for name, text in files.items():
                Path(staging, name).touch(0o600)
                Path(staging, name).write_text(text, "utf-8")
            command = [self._program, "-c", "-f", CONFIG_FILE]
            try:
                subprocess.run(
                    command, cwd=staging, input="", capture_output=True, text=True, timeout=LOAD_S, check=True
                )
            except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
                raise InvalidInput(
                    f"HAProxy rejected the configuration: {error.stderr or error!s}"
                ) from error
            for name in files:
                Path(staging, name).replace(self._folder / name)

    def _info(self) -> bytes:
        with suppress(OSError), socket.socket(socket.AF_UNIX) as stats, stats.makefile("rb") as response:
            stats.settimeout(1)
            stats.connect(f"/proc/self/fd/{self._descriptor}/{STATS_SOCKET}")  # A path has at most 108 bytes.
            stats.sendall(b"show info\n")
            return response.read()
        return b""
