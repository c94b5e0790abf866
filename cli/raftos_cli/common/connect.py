"""Connecting to a cluster given as `HOST[:PORT]` and a token.

A token may stand in a file, as arguments show in `ps`.
"""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, BinaryIO
from urllib.parse import urlsplit

import click
from msgspec import structs

from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.config import API_PORT, PEER_PORT, is_loopback, with_port
from raftos.errors import Conflict, Unauthorized, Unreachable
from raftos.security import keys
from raftos_cli.common.ports import LOOPBACK

if TYPE_CHECKING:
    from raftos.client.contexts import Context
    from raftos_cli.common.member_dir import Home, Role

token_option = click.option("--token", metavar="T", help="The token to authenticate with.")
token_file_option = click.option(
    "--token-file", type=click.File("rb"), metavar="FILE", help="Read the token from this file; - is stdin."
)
_ELSEWHERE = "192.0.2.1"
"""An address that nobody has (RFC 5737): asking for the way there sends nothing."""


def given_token(token: str | None, file: BinaryIO | None) -> keys.Credential:
    """The token of either option. Raises Unauthorized, without repeating it."""
    if (token is None) == (file is None):
        raise Unauthorized("give the token with --token T, or with --token-file FILE; - is stdin")
    if file is not None and file.isatty():
        token = click.prompt("Token", hide_input=True, err=True)
    found = keys.read((token or (read_text(file, MAX_SECRET_BYTES) if file else "")).strip())
    if found is None:
        raise Unauthorized("invalid token; expected raftos_PIN_ID_SECRET on one line")
    return found


def endpoint_of(host: str, *, tls: bool) -> str:
    """`db1` -> `https://db1:4001`; a whole URL stays as it is."""
    return host if "://" in host else f"{'https' if tls else 'http'}://{with_port(host, API_PORT)}"


def own_address(towards: str = _ELSEWHERE) -> str:
    """The address of this machine on the way to another one; that of its first network if there is no way.

    Raises Unreachable for a name that has no address.
    """
    try:
        family, kind, _, _, address = socket.getaddrinfo(towards, API_PORT, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0])
    except socket.gaierror as error:
        raise Unreachable(f"cannot resolve {towards}: {error.strerror}") from error
    except OSError:
        return _first_address()


def ports_from(port: int | None) -> tuple[int, int]:
    """The ports for clients and for peers between machines, where firewalls know them."""
    return (port, port + 1) if port else (API_PORT, PEER_PORT)


def take_seat(
    home: Home, endpoint: str, name: str, role: Role, advertise: str | None = None, port: int | None = None
) -> None:
    """Decide where a member will be found that joins through `endpoint`, durably.

    By default under the address that this machine has on the way there. Raises InvalidInput, StartupError,
    Unreachable.
    """
    tls = endpoint.startswith("https://")
    host = advertise or (own_address(urlsplit(endpoint).hostname or "") if tls else LOOPBACK)
    if is_loopback(f"[{host}]:1"):
        home.begin(name, role, tls=tls, host=host, port=port)
    else:
        api_port, peer_port = ports_from(port)
        home.begin(name, role, tls=tls, host=host, port=api_port, peer_port=peer_port)


def _first_address() -> str:
    import psutil

    for name, addresses in sorted(psutil.net_if_addrs().items()):
        for each in addresses:
            if name != "lo" and each.family == socket.AF_INET:
                return str(each.address)
    return LOOPBACK


def renew(home: Home) -> None:
    """Give contexts of the administrator the new token, while the secret changes that it follows from."""
    from raftos.client import contexts

    try:
        former = [bytes.fromhex(line) for line in read_text(home.secret_file, MAX_SECRET_BYTES).split()[1:]]
    except (OSError, ValueError):  # It is elsewhere, or the daemon says what is wrong with it.
        return
    outdated = {keys.administrator(secret).secret for secret in former}
    for name, context in contexts.load().contexts.items() if outdated else ():
        shown = keys.read(context.token)
        if (shown is not None and shown.secret in outdated) or context.token in map(bytes.hex, former):
            now = home.administration()
            contexts.put(name, structs.replace(context, token=now.token, authority=now.authority), use=False)


def remember(context: Context, *, name: str | None = None, use: bool = True) -> str:
    """Keep a context under the name of its cluster, or another one, which is returned.

    Raises Conflict where another cluster has that name.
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
