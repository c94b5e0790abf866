"""Connecting to a cluster given as `HOST[:PORT]` and a token.

The token can be read from a file, because command-line arguments are visible in `ps`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, BinaryIO
from urllib.parse import urlsplit

import click
from msgspec import structs

from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.config import API_PORT, PEER_PORT, is_loopback, with_port
from raftos.errors import Conflict, Unauthorized
from raftos.host.address import own_address, record_origin
from raftos.host.ports import LOOPBACK
from raftos.security import keys

if TYPE_CHECKING:
    from raftos.client.contexts import Context
    from raftos.host.home import Home, Role

token_option = click.option("--token", metavar="T", help="The token to authenticate with.")
token_file_option = click.option(
    "--token-file", type=click.File("rb"), metavar="FILE", help="Read the token from this file; - is stdin."
)


def given_token(token: str | None, file: BinaryIO | None) -> keys.Credential:
    """Parse the token from --token or --token-file. Raises Unauthorized, which never includes the token."""
    if (token is None) == (file is None):
        raise Unauthorized("give the token with --token T, or with --token-file FILE; - is stdin")
    if file is not None and file.isatty():
        token = click.prompt("Token", hide_input=True, err=True)
    credential = keys.read((token or (read_text(file, MAX_SECRET_BYTES) if file else "")).strip())
    if credential is None:
        raise Unauthorized("invalid token; expected raftos_PIN_ID_SECRET on one line")
    return credential


def endpoint_of(host: str, *, tls: bool) -> str:
    """Expand a host such as `db1` to `https://db1:4001`. A full URL is returned unchanged."""
    return host if "://" in host else f"{'https' if tls else 'http'}://{with_port(host, API_PORT)}"


def ports_from(port: int | None) -> tuple[int, int]:
    """Return the API and peer ports of a multi-host cluster; never random, so firewalls can allow them."""
    return (port, port + 1) if port else (API_PORT, PEER_PORT)


def plan_join(
    home: Home, endpoint: str, name: str, role: Role, advertise: str | None = None, port: int | None = None
) -> None:
    """Choose and persist the address of a member that will join through `endpoint`.

    The default is this host's source address on the route to `endpoint`. Raises InvalidInput, StartupError,
    Unreachable.
    """
    tls = endpoint.startswith("https://")
    host = advertise or (own_address(urlsplit(endpoint).hostname or "") if tls else LOOPBACK)
    if is_loopback(f"[{host}]:1"):
        home.begin(name, role, tls=tls, host=host, port=port)
    else:
        api_port, peer_port = ports_from(port)
        home.begin(name, role, tls=tls, host=host, port=api_port, peer_port=peer_port)
        record_origin(home.config_file, host, is_detected=not advertise)


def renew_admin_contexts(home: Home) -> None:
    """Update saved contexts whose administrator token derives from a rotated cluster secret."""
    from raftos.client import contexts

    try:
        former = [bytes.fromhex(line) for line in read_text(home.secret_file, MAX_SECRET_BYTES).split()[1:]]
    # Skip the update: the cluster secret is stored elsewhere, or is invalid, which the daemon will report.
    except (OSError, ValueError):
        return
    outdated = {keys.administrator(secret).secret for secret in former}
    for name, context in contexts.load().contexts.items() if outdated else ():
        credential = keys.read(context.token)
        if (credential is not None and credential.secret in outdated) or context.token in map(
            bytes.hex, former
        ):
            now = home.admin_context()
            contexts.put(name, structs.replace(context, token=now.token, authority=now.authority), use=False)


def save_context(context: Context, *, name: str | None = None, use: bool = True) -> str:
    """Save a context as `name`, by default its cluster's name, and return the name used.

    Raises Conflict if that name belongs to another cluster.
    """
    from raftos.client import contexts

    chosen = name or context.cluster
    known = contexts.load().contexts.get(chosen)
    if known is not None and not keys.overlap(known.authority, context.authority):
        raise Conflict(
            f"context {chosen!r} belongs to another cluster, or predates a secret rotation; choose another "
            f"name with --as NAME, or remove it with `raftos context rm {chosen}`"
        )
    contexts.put(chosen, context, use=use)
    return chosen
