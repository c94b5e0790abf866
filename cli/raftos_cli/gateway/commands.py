"""`raftos gateway`: route HTTP requests to services through HAProxy."""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import click

from raftos.errors import InvalidInput, StartupError
from raftos_cli.common.base import Duration, Group, Invocation, pass_invocation

MAX_CERTIFICATE_BYTES = 1024 * 1024

gateway = Group("gateway", help="Route HTTP requests to services.", examples="raftos gateway run")


def _address(text: str) -> tuple[str, int]:
    from raftos.config import split_address
    from raftos.state.domains.services import is_ip_address

    with suppress(StartupError):
        host, port = split_address(text)
        if port and (not host or is_ip_address(host)):
            return host, port
    raise InvalidInput(f"write --listen {text!r} as IP:PORT, like 0.0.0.0:8080")


@gateway.command(
    "run",
    examples="""
        raftos gateway run --listen 0.0.0.0:80
        raftos gateway run --listen 0.0.0.0:443 --cert site.pem --dir /var/lib/gateway
    """,
)
@click.option("--listen", default="127.0.0.1:8080", show_default=True, metavar="IP:PORT", help="Address.")
@click.option("--cert", type=click.Path(dir_okay=False), help="Serve HTTPS with this chain and key (PEM).")
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False),
    help="Save the routes here, to start without the cluster.",
)
@click.option(
    "--response-timeout",
    "response_timeout_s",
    type=Duration(),
    metavar="DURATION",
    help="How long an instance may be silent.  [default: 1m]",
)
@click.option("--haproxy", default="haproxy", metavar="PROGRAM", help="The HAProxy executable.")
@pass_invocation
def serve(
    run: Invocation,
    *,
    listen: str,
    cert: str | None,
    directory: str | None,
    response_timeout_s: float | None,
    haproxy: str,
) -> None:
    """Run HAProxy in the foreground, with the services' routes.

    It keeps the last known routes while the cluster is unreachable. SIGTERM or Ctrl-C stops it after the
    requests in flight.
    """
    import tempfile

    from raftos.client import Client
    from raftos.common.textinput import read_text
    from raftos_cli.gateway.configuration import Frontend
    from raftos_cli.gateway.controller import GatewayController
    from raftos_cli.gateway.haproxy import HAProxy, find_program

    address, program = _address(listen), find_program(haproxy)

    def frontend() -> Frontend:
        pem = read_text(cert, MAX_CERTIFICATE_BYTES) if cert is not None else ""
        if cert is not None and not ("PRIVATE KEY-----" in pem and "CERTIFICATE-----" in pem):
            raise InvalidInput(f"{cert} must contain a certificate chain and its private key, as PEM")
        return Frontend(*address, round(1000 * (response_timeout_s or 60)), pem, os.geteuid() == 0)

    with suppress(KeyboardInterrupt), ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:
                stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        client = stack.enter_context(
            Client(list(run.endpoints) or None, context=run.context, timeout_s=run.timeout_s)
        )
        folder = Path(directory or stack.enter_context(tempfile.TemporaryDirectory(prefix="raftos-gateway-")))
        folder.mkdir(0o700, parents=True, exist_ok=True)
        proxy = stack.enter_context(closing(HAProxy(program, folder)))
        GatewayController(client.services, proxy, frontend, folder / "state.json", run.output).run()
