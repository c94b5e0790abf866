"""Provides the certificates of this node's instances with `--tls`, and renews them.

The files' directory belongs to the daemon, which reads only its own copy of the identity and never a file
that the task can change.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import msgspec
import psutil
import structlog

from raftos.agent.attempts import attempt_of
from raftos.agent.preparations import CannotPrepare
from raftos.agent.supervisor.commands import make_scratch
from raftos.agent.supervisor.run import Order
from raftos.agent.supervisor.spawn import user
from raftos.agent.supervisor_client import Running, SupervisorClient
from raftos.client.services import identity
from raftos.client.services.identity import TlsIdentity
from raftos.errors import NotFound, RaftosError, Unavailable
from raftos.rpc.services import SignInstance, WorkloadCertificate
from raftos.state.domains.tasks.instance import TlsOptions

TLS_SUFFIX = ".tls"
OWN_FILE = ".identity"
ISSUE_S = 20.0
RETRY_S = 0.2

_log = structlog.get_logger(__name__)


class InstanceCertificates:
    def __init__(
        self,
        work: Path,
        supervisor: SupervisorClient,
        sign: Callable[[SignInstance], Awaitable[WorkloadCertificate]],
    ) -> None:
        self._work = work
        self._supervisor = supervisor
        self._sign = sign
        self._running: dict[str, tuple[int, TlsOptions]] = {}
        self._renewing = asyncio.Lock()

    def folder(self, run: str) -> Path:
        """Return the directory with an attempt's certificate files."""
        return self._work / (run + TLS_SUFFIX)

    def identity_of(self, run: str) -> TlsIdentity:
        """Read an attempt's current key and certificate. Raises OSError."""
        return msgspec.json.decode((self.folder(run) / OWN_FILE).read_bytes(), type=TlsIdentity)

    def watch(self, event: Running, options: TlsOptions) -> None:
        """Start renewing the certificate of a running instance."""
        self._running[event.run] = event.pid, options

    def forget(self, run: str) -> None:
        self._running.pop(run, None)

    async def keep_renewing(self) -> None:
        """Renew the instances' certificates periodically, until cancelled."""
        while True:
            try:
                await self.renew_all()
            except (RaftosError, OSError) as error:
                _log.warning("cannot renew the certificate of an instance; retrying", reason=str(error))
            await asyncio.sleep(identity.REFRESH_S)

    async def renew_all(self) -> None:
        """Renew the certificates that are due, or whose roots have changed.

        Raises the last RaftosError or OSError.
        """
        failure = None
        async with self._renewing:
            for run in list(self._running):
                try:
                    await self._renew(run)
                except (RaftosError, OSError) as error:
                    failure = error if run in self._running else failure
        if failure:
            raise failure

    async def _request(self, run: str, current: TlsIdentity | None) -> TlsIdentity:
        """Have the cluster sign a certificate for an instance; return `current` if it needs no renewal."""
        return await identity.renewed(
            current, lambda key: self._sign(SignInstance(int(attempt_of(run).task), key))
        )

    async def _first_identity(self, run: str) -> TlsIdentity:
        """Request an instance's first certificate, retrying for up to `ISSUE_S`."""
        deadline = time.monotonic() + ISSUE_S
        while time.monotonic() < deadline:
            with suppress(NotFound, Unavailable):  # The member may not have applied the launch yet.
                return await self._request(run, None)
            await asyncio.sleep(RETRY_S)
        return await self._request(run, None)

    async def provide(self, order: Order) -> None:
        """Write the first certificate of an instance. Raises CannotPrepare."""
        cancelled = threading.Event()
        try:
            await asyncio.to_thread(self._create, order, await self._first_identity(order.run), cancelled)
        except asyncio.CancelledError:
            cancelled.set()
            raise
        except (RaftosError, OSError) as error:
            raise CannotPrepare(f"cannot provide its certificate: {error}") from error

    def _create(self, order: Order, issued: TlsIdentity, cancelled: threading.Event) -> None:
        """Create an instance's certificate directory, and write its key and certificate there."""
        folder = self.folder(order.run)
        make_scratch(str(folder), user(None))
        try:
            replace_file(
                folder / identity.KEY_FILE, issued.key.encode(), 0o400, order.uid or user(order.user).uid
            )
            _install(folder, issued)
            self._work.chmod(0o711)  # The daemon's umask may have removed bits.
            folder.chmod(0o755)
        finally:
            if cancelled.is_set():  # The agent may already have cleaned up after the attempt.
                shutil.rmtree(folder, ignore_errors=True)

    async def _renew(self, run: str) -> None:
        """Renew one instance's certificate if it is due, and send the instance its reload signal."""
        current = self.identity_of(run)
        issued = await self._request(run, current)
        if issued is current or run not in self._running:
            return
        (pid, options) = self._running[run]
        supervisor = self._supervisor.hello
        await asyncio.to_thread(_install, self.folder(run), issued)
        with suppress(psutil.Error):
            process = psutil.Process(pid)
            if options.reload_signal and supervisor and process.ppid() == supervisor.pid:
                process.send_signal(signal.Signals[f"SIG{options.reload_signal}"])


def _install(folder: Path, issued: TlsIdentity) -> None:
    """Write the CA roots, the certificate and the daemon's copy of the identity into `folder`."""
    replace_file(folder / identity.ROOTS_FILE, issued.roots.encode(), 0o444)
    replace_file(folder / identity.CERTIFICATE_FILE, issued.certificate.encode(), 0o444)
    replace_file(folder / OWN_FILE, msgspec.json.encode(issued), 0o400)


def replace_file(file: Path, content: bytes, mode: int, uid: int = -1) -> None:
    """Replace a file atomically. It is not synced, because no instance survives a reboot."""
    staged = file.with_name(".new")
    staged.unlink(missing_ok=True)
    staged.touch(0o600)
    staged.write_bytes(content)
    staged.chmod(mode)
    os.chown(staged, uid, -1)
    staged.replace(file)
