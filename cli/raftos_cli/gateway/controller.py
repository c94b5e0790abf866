"""Keeps HAProxy's configuration equal to the cluster's routes.

Once HAProxy serves, no failure but its own exit ends the gateway: the last valid configuration stays.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

import msgspec

from raftos.client.services import BlockingServices
from raftos.client.services.identity import REFRESH_S, TlsIdentity
from raftos.common.durable import write_file
from raftos.errors import RaftosError, Unavailable
from raftos.state.domains.services import CatalogEntry
from raftos_cli.common.output import Output
from raftos_cli.gateway.configuration import Frontend, render
from raftos_cli.gateway.haproxy import HAProxy

POLL_S = 0.5
"""Changes within this time share one reload."""
RETRY_S = 5.0


class _State(msgspec.Struct):
    services: Sequence[CatalogEntry] = ()
    identity: TlsIdentity | None = None


class GatewayController:
    """`frontend()` is called in every round, so that a renewed certificate file is noticed."""

    def __init__(
        self,
        services: BlockingServices,
        proxy: HAProxy,
        frontend: Callable[[], Frontend],
        state_file: Path,
        output: Output,
    ) -> None:
        self._services = services
        self._proxy = proxy
        self._frontend = frontend
        self._state_file = state_file
        self._output = output
        self._state = _State()
        self._loaded: dict[str, str] = {}
        self._refresh_at = 0.0
        self._problems: dict[str, type[Exception]] = {}

    def run(self) -> NoReturn:
        """Raises RaftosError if HAProxy cannot start, or exits."""
        self._read_initial_state()
        self._load()
        while True:
            time.sleep(POLL_S)
            self._proxy.require_alive()
            if self._attempt("read the routes", self._read) or self._state.identity:
                self._refresh_identity()
            self._attempt("update HAProxy", self._load)

    def _read_initial_state(self) -> None:
        try:
            self._state.services = self._services.catalog(routed=True)
        except Unavailable as error:
            try:
                self._state = msgspec.json.decode(self._state_file.read_bytes(), type=_State)
            except (FileNotFoundError, msgspec.DecodeError):
                raise error from None
            self._output.warn(f"starting with the saved routes: {error.message}")
        else:
            self._refresh_identity()

    def _read(self) -> None:
        # A partitioned member would answer stale reads forever, and the client would never fail over.
        self._state.services = self._services.catalog(routed=True, stale=False)

    def _refresh_identity(self) -> None:
        def refresh() -> None:
            self._state.identity = self._services.tls_identity()

        is_needed = any(each.tls for service in self._state.services for each in service.instances)
        if is_needed and time.monotonic() >= self._refresh_at:
            succeeded = self._attempt("get a certificate for services with TLS", refresh)
            self._refresh_at = time.monotonic() + (REFRESH_S if succeeded else RETRY_S)

    def _load(self) -> None:
        services = self._state.services
        if (files := render(self._frontend(), services, self._state.identity)) != self._loaded:
            self._proxy.load(files)
            self._loaded = files
            counts = {"services": len(services), "instances": sum(len(each.instances) for each in services)}
            self._output.line(
                counts,
                lambda: "Routing to {instances} instance(s) of {services} service(s).".format(**counts),
            )
            write_file(self._state_file, msgspec.json.encode(self._state))

    def _attempt(self, what: str, action: Callable[[], None]) -> bool:
        """Returns whether it succeeded. Reports a lasting failure once."""
        try:
            action()
        except (RaftosError, OSError) as error:
            if self._problems.get(what) is not type(error):
                self._output.warn(f"cannot {what}, and will retry: {error}")
            self._problems[what] = type(error)
            return False
        if self._problems.pop(what, None):
            self._output.say(f"The gateway can {what} again.")
        return True
