"""Runs HAProxy in master-worker mode, and reloads it with configurations that it has accepted.

The files on disk follow every change, including those made through the runtime API.
"""

from __future__ import annotations

import fcntl
import os
import re
import secrets
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import IO

import click

from raftos.errors import Conflict, InvalidInput, RaftosError
from raftos_cli.gateway.configuration import (
    CLIENT_FILE,
    CONFIG_FILE,
    RELAY_ACL,
    Configuration,
)
from raftos_cli.gateway.runtime import RuntimeApi

LOAD_S = 30.0
STOP_S = 8.0
POLL_S = 0.02
SIGNAL_AGAIN_S = 3.0
"""The master ignores a reload while it finishes the previous one."""
SOCKETS = "sockets"
"""HAProxy's working directory. Workers that run as `nobody` can search it, unlike the directory above."""
STATS_LINK = "stats.sock"
_NORMAL_STOP = re.compile(
    rb"\[WARNING\].* : (Exiting Master process|Proxy \S+ stopped \(cumulated"
    rb"|\w+ worker .*exited with code 0 |All workers exited\. Exiting\.\.\. \(0\))"
)
"""What HAProxy reports as warnings at each stop and reload."""


def find_program(name: str) -> str:
    """Return the absolute path of the HAProxy executable. Raises InvalidInput."""
    if not (found := shutil.which(name) or shutil.which(name, path="/usr/local/sbin:/usr/sbin")):
        raise InvalidInput(f"cannot find {name}; install HAProxy (`apt install haproxy`), or give --haproxy")
    return str(Path(found).absolute())


class HAProxy:
    """Owns `folder` until `close`. Raises Conflict if another gateway does."""

    def __init__(self, program: str, folder: Path) -> None:
        self._program = program
        self._folder = folder
        self._process: subprocess.Popen[bytes] | None = None
        self._readers: list[threading.Thread] = []
        self._api: RuntimeApi | None = None
        self._api_socket = ""
        self._loaded: Configuration | None = None
        """None while the worker's state is unknown."""
        self._descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._descriptor)
            raise Conflict(f"another gateway uses {folder}; choose another --dir") from None

    def require_alive(self) -> None:
        if self._process is not None and (code := self._process.poll()) is not None:
            raise RaftosError(f"HAProxy exited with code {code}; see its messages above")

    def is_current(self, configuration: Configuration) -> bool:
        return configuration == self._loaded

    def check(self, configuration: Configuration) -> None:
        """Have HAProxy validate a configuration. Raises InvalidInput if HAProxy rejects it."""
        with tempfile.TemporaryDirectory(dir=self._folder) as staging:
            _write(Path(staging), configuration.files())
            try:
                subprocess.run(
                    [self._program, "-c", "-f", CONFIG_FILE],
                    cwd=staging,
                    input="",
                    capture_output=True,
                    text=True,
                    timeout=LOAD_S,
                    check=True,
                )
            except subprocess.CalledProcessError as error:
                raise InvalidInput(f"HAProxy rejected the configuration: {error.stderr}") from error
            except subprocess.TimeoutExpired as error:
                raise RaftosError(f"HAProxy did not check its configuration within {LOAD_S:g} s") from error

    def update(self, configuration: Configuration) -> None:
        """Apply a configuration through the runtime API, unless it needs a reload.

        Raises RaftosError, OSError.
        """
        if (loaded := self._loaded) is None or self._api is None or configuration.needs_reload(loaded):
            return
        self._loaded = None
        if configuration != loaded:
            self._api.set_servers(configuration.servers)
            for name, pem in configuration.certificates.items():
                if pem != loaded.certificates[name]:
                    self._api.set_certificate(name, pem)
            self._install(configuration)
        self._api.delete_drained_servers()
        self._loaded = configuration

    def load(self, configuration: Configuration) -> None:
        """Start or reload, and return once the configuration is in use. Raises RaftosError, OSError."""
        self.check(configuration)
        # Each worker has its own socket, so a command cannot reach one that is about to stop.
        self._loaded = None
        self._api_socket = f"{secrets.token_hex(8)}.sock"
        self._install(configuration)
        path = f"/proc/self/fd/{self._descriptor}/{SOCKETS}/{self._api_socket}"  # At most 108 bytes.
        self._api = RuntimeApi(path, configuration.servers)
        signal_at = 0.0
        deadline = time.monotonic() + LOAD_S
        if self._process is None:
            self._process = self._start()
            signal_at = deadline
        while not self._responds_to("show info"):
            self.require_alive()
            if (now_s := time.monotonic()) >= deadline:
                raise RaftosError(f"HAProxy did not load its configuration within {LOAD_S:g} s")
            if now_s >= signal_at:
                self._process.send_signal(signal.SIGUSR2)
                signal_at = now_s + SIGNAL_AGAIN_S
            time.sleep(POLL_S)
        self._loaded = configuration
        sockets = self._folder / SOCKETS
        (link := sockets / f"link-{self._api_socket}").symlink_to(f"{SOCKETS}/{self._api_socket}")
        link.replace(self._folder / STATS_LINK)
        for each in sockets.glob("[0-9a-f]" * 16 + ".sock"):  # `--dir` may have other programs' sockets.
            if each.name != self._api_socket:
                each.unlink()

    def close(self) -> None:
        """Stop HAProxy, after the requests in flight or a timeout, and unlock the directory."""
        if (process := self._process) is not None:
            try:
                self._responds_to(f"clear acl #{RELAY_ACL}")  # No worker follows this one.
                deadline = time.monotonic() + STOP_S
                while process.poll() is None and time.monotonic() < deadline:
                    process.send_signal(signal.SIGUSR1)  # Ignored while the master finishes a load.
                    with suppress(subprocess.TimeoutExpired):
                        process.wait(1)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        for reader in self._readers:
            reader.join(1)
        os.close(self._descriptor)

    def _start(self) -> subprocess.Popen[bytes]:
        """Start HAProxy's master process, and the threads that print its output."""
        (sockets := self._folder / SOCKETS).mkdir(exist_ok=True)
        sockets.chmod(0o711)
        with suppress(FileExistsError):  # HAProxy 2.6 ignores `default-path` for a server's certificate.
            (sockets / CLIENT_FILE).symlink_to(f"../{CLIENT_FILE}")
        # In its own group, because Ctrl-C would make it drop the requests in flight.
        process = subprocess.Popen(
            [self._program, "-W", "-db", "-f", (self._folder / CONFIG_FILE).absolute()],
            cwd=sockets,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            process_group=0,
        )
        for arguments in (process.stdout, False), (process.stderr, True):
            reader = threading.Thread(target=_print_log, args=arguments, daemon=True)
            self._readers.append(reader)
            reader.start()
        return process

    def _install(self, configuration: Configuration) -> None:
        """Write a configuration's files into the gateway's directory, replacing each atomically."""
        files = configuration.files()
        api = f"stats socket unix@{self._api_socket} mode 600 level admin expose-fd listeners"
        files[CONFIG_FILE] = f"global\n  {api}\n{files[CONFIG_FILE]}"
        with tempfile.TemporaryDirectory(dir=self._folder) as staging:
            _write(Path(staging), files)
            for name in files:
                Path(staging, name).replace(self._folder / name)

    def _responds_to(self, command: str) -> bool:
        """Send a command to the worker's runtime API, and return whether it responded."""
        with suppress(OSError):
            return self._api is not None and bool(self._api.send(command, timeout_s=1))
        return False


def _write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).touch(0o600)
        (folder / name).write_text(text, "utf-8")


def _print_log(stream: IO[bytes], is_stderr: bool) -> None:
    """Copy HAProxy's output to the same stream of this process, without routine messages.

    Standard output gets only the access log, so that every line is JSON.
    """
    with stream:
        for line in stream:
            is_wanted = not _NORMAL_STOP.match(line) if is_stderr else line.startswith(b"{")
            if is_wanted:
                with suppress(OSError):  # A full disk must not stop the requests.
                    click.echo(line, nl=False, err=is_stderr)
