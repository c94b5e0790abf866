"""Keeps HAProxy's configuration equal to the cluster's routes.

Once HAProxy serves, no failure but its own exit ends the gateway: the last valid configuration stays.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

import msgspec

from raftos.client import Client
from raftos.client.services.identity import REFRESH_S, TlsIdentity
from raftos.common.durable import write_file
from raftos.errors import InvalidInput, RaftosError, Unavailable
from raftos.state.domains.services import CatalogEntry
from raftos_cli.common.output import Output
from raftos_cli.gateway.certificates import Certificates
from raftos_cli.gateway.configuration import Frontend, render
from raftos_cli.gateway.haproxy import HAProxy

POLL_S = 0.5
"""Changes within this time share one update."""
SECRETS_POLL_S = 2.0
RETRY_S = 5.0


class _State(msgspec.Struct):
    services: Sequence[CatalogEntry] = ()
    identity: TlsIdentity | None = None
    certificates: dict[str, str] = {}


class GatewayController:
    def __init__(
        self,
        client: Client,
        proxy: HAProxy,
        frontend: Frontend,
        certificates: Certificates,
        state_file: Path,
        output: Output,
    ) -> None:
        self._services = client.services
        self._access = client.access
        self._proxy = proxy
        self._frontend = frontend
        self._certificates = certificates
        self._state_file = state_file
        self._output = output
        self._state = _State()
        self._saved = b""
        self._secrets_at = 0.0
        self._refresh_at = 0.0
        self._problems: dict[str, object] = {}

    def run(self) -> NoReturn:
        """Start HAProxy, and keep it up to date. Raises RaftosError if HAProxy cannot start, or exits."""
        self._certificates.refresh_file()
        self._read_initial_state()
        self._load()
        while True:
            time.sleep(POLL_S)
            self._proxy.require_alive()
            if (is_reachable := self._attempt("read the routes", self._read)) or self._state.identity:
                self._refresh_identity()
            if is_reachable:
                self._refresh_secrets()
            self._attempt("use the certificate file", self._certificates.refresh_file, is_certificate=True)
            self._attempt("update HAProxy", self._load)

    def _read_initial_state(self) -> None:
        """Read the routes and certificates from the cluster, or from the saved state if it is down."""
        saved: _State | None = None
        with suppress(FileNotFoundError, msgspec.DecodeError):
            saved = msgspec.json.decode(self._state_file.read_bytes(), type=_State)
        if saved is not None:
            names = saved.certificates.keys() & self._certificates.names
            self._certificates.by_secret = {name: saved.certificates[name] for name in sorted(names)}
        try:
            self._state.services = self._services.catalog(routed=True)
        except Unavailable as error:
            if saved is None:
                raise
            self._state = saved
            self._output.warn(f"starting with the saved routes: {error.message}")
        else:
            self._warn_of_hidden_services()
            self._refresh_identity()
            self._refresh_secrets()

    def _warn_of_hidden_services(self) -> None:
        with suppress(RaftosError):  # Routing does not need the grants.
            grants = self._access.grants()
            if grants.restricted and "service:" not in grants.read + grants.write:
                self._output.warn(
                    "this token's policy hides services, and their routes answer 404; to route to all, "
                    "attach a policy made with `raftos policy set gateway --read service:`"
                )

    def _read(self) -> None:
        """Read the routed services from the cluster."""
        # A partitioned member would answer stale reads forever, and the client would never fail over.
        self._state.services = self._services.catalog(routed=True, stale=False)

    def _refresh_identity(self) -> None:
        """Renew the gateway's client certificate when due, if any instance uses TLS."""

        def refresh() -> None:
            self._state.identity = self._services.tls_identity()

        is_needed = any(
            each.tls for entry in self._state.services for each in entry.instances or entry.unhealthy
        )
        if is_needed and time.monotonic() >= self._refresh_at:
            succeeded = self._attempt("get a certificate for services with TLS", refresh)
            self._refresh_at = time.monotonic() + (REFRESH_S if succeeded else RETRY_S)

    def _refresh_secrets(self) -> None:
        """Poll the secrets that hold server certificates, when that is due."""
        if time.monotonic() >= self._secrets_at:
            for name in self._certificates.names:
                refresh = partial(self._certificates.refresh_secret, name)
                self._attempt(f"use the certificate {name}", refresh, is_certificate=True)
            self._secrets_at = time.monotonic() + SECRETS_POLL_S

    def _load(self) -> None:
        """Bring HAProxy up to date, without a reload if possible, and save the state."""
        services = self._state.services
        wanted = render(self._frontend, services, self._state.identity, self._certificates.current())
        is_changed = not self._proxy.is_current(wanted)
        try:
            self._proxy.update(wanted)
        except (RaftosError, OSError) as error:
            self._output.warn(f"reloading HAProxy, because a change at run time failed: {error}")
        if not self._proxy.is_current(wanted):
            self._proxy.load(wanted)
        if is_changed:
            instances = sum(len(each.instances or each.unhealthy) for each in services)
            counts = {"services": len(services), "instances": instances}
            self._output.line(
                counts,
                lambda: "Routing to {instances} instance(s) of {services} service(s).".format(**counts),
            )
        self._state.certificates = self._certificates.by_secret
        if (state := msgspec.json.encode(self._state)) != self._saved:
            write_file(self._state_file, state, among_user_files=True)
            self._saved = state

    def _attempt(self, what: str, action: Callable[[], None], *, is_certificate: bool = False) -> bool:
        """Run an action, and return whether it succeeded. A lasting failure is reported once."""
        try:
            action()
        except (RaftosError, OSError) as error:
            # Each invalid certificate is a new problem, but an outage words its errors in many ways.
            problem = str(error) if is_certificate and isinstance(error, InvalidInput) else type(error)
            if self._problems.get(what) != problem:
                self._output.warn(f"cannot {what}, and will retry: {error}")
            self._problems[what] = problem
            return False
        if self._problems.pop(what, None):
            self._output.say(f"The gateway can {what} again.")
        return True
