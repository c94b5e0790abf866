"""`raftos gateway`: route HTTP requests to services through HAProxy."""

from __future__ import annotations

import ipaddress
import os
import signal
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import click

from raftos.errors import InvalidInput, StartupError
from raftos_cli.common.base import Duration, Group, Invocation, pass_invocation

gateway = Group("gateway", help="Route HTTP requests to services.", examples="raftos gateway run")


def _address(option: str, text: str) -> tuple[str, int]:
    """Parse an option's `IP:PORT`. Raises InvalidInput."""
    from raftos.config import split_address
    from raftos.state.domains.services import is_ip_address

    with suppress(StartupError):
        host, port = split_address(text)
        if port and (not host or is_ip_address(host)):
            return host, port
    raise InvalidInput(f"write {option} {text!r} as IP:PORT, like 0.0.0.0:8080")


def _network(text: str) -> str:
    """Normalize a value of --trusted-proxy to CIDR notation. Raises InvalidInput."""
    with suppress(ValueError):
        if "%" not in text:
            return str(ipaddress.ip_network(text))
    raise InvalidInput(f"write --trusted-proxy {text!r} as an IP address or a network, like 10.0.0.0/8")


@gateway.command(
    "run",
    examples="""
        raftos gateway run --listen 0.0.0.0:80
        raftos gateway run --listen 0.0.0.0:443 --cert site.pem --dir /var/lib/gateway
        raftos gateway run --listen :443 --cert-secret tls/shop --redirect-from :80
    """,
)
@click.option("--listen", default="127.0.0.1:8080", show_default=True, metavar="IP:PORT", help="Address.")
@click.option("--cert", type=click.Path(dir_okay=False), help="Serve HTTPS with this chain and key (PEM).")
@click.option(
    "--cert-secret",
    "secret_names",
    multiple=True,
    metavar="NAME",
    help="Serve HTTPS with the chain and key in this secret. Repeatable; chosen by SNI.",
)
@click.option("--redirect-from", metavar="IP:PORT", help="Redirect HTTP requests at this address to HTTPS.")
@click.option(
    "--trusted-proxy",
    "trusted_proxies",
    multiple=True,
    metavar="CIDR",
    help="Accept X-Forwarded-* headers from this network. Repeatable.",
)
@click.option("--access-log", is_flag=True, help="Print a line of JSON for each request.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False),
    help="Save routes and certificates here, to start without the cluster.",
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
    secret_names: tuple[str, ...],
    redirect_from: str | None,
    trusted_proxies: tuple[str, ...],
    access_log: bool,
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
    from raftos.state.domains.secrets import check_secret
    from raftos_cli.gateway.certificates import Certificates
    from raftos_cli.gateway.configuration import Frontend, render
    from raftos_cli.gateway.controller import GatewayController
    from raftos_cli.gateway.haproxy import HAProxy, find_program

    frontend = Frontend(
        *_address("--listen", listen),
        timeout_ms=round(1000 * (response_timeout_s or 60)),
        is_https=cert is not None or bool(secret_names),
        drops_root=os.geteuid() == 0,
        redirect_from=None if redirect_from is None else _address("--redirect-from", redirect_from),
        trusted_proxies=[_network(each) for each in trusted_proxies],
        has_access_log=access_log,
    )
    if frontend.redirect_from and not frontend.is_https:
        raise InvalidInput("--redirect-from needs HTTPS; give --cert or --cert-secret")
    for name in secret_names:
        check_secret(name)
    program = find_program(haproxy)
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
        certificates = Certificates(
            cert, secret_names, client.secrets, lambda pem: proxy.check(render(frontend, [], None, [pem]))
        )
        GatewayController(
            client, proxy, frontend, certificates, state_file=folder / "state.json", output=run.output
        ).run()
