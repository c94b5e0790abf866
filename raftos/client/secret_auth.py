"""Derives admin credentials from the cluster secret, for commands run on a member.

The environment variables are those of `raftos start --seeds`. The local member is tried first, then the
seeds. The CA certificate and token are derived from the secret, so no login or saved context is needed.
"""

from __future__ import annotations

import os

from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.errors import InvalidInput
from raftos.security.keys import PLAIN, administrator, pin_of

SECRET_FILE = "RAFTOS_SECRET_FILE"  # noqa: S105 - the name of a variable


def endpoints() -> list[str]:
    """Return the endpoints of the local member and of `RAFTOS_SEEDS`, in that order. Raises StartupError."""
    if not (listed := os.environ.get("RAFTOS_SEEDS")):
        return []
    # Most clients have no seeds, and so need not import the daemon's configuration.
    from raftos.config import API_PORT, EVERYWHERE, split_address, with_port

    listen = with_port(os.environ.get("RAFTOS_LISTEN") or "0.0.0.0", API_PORT)  # noqa: S104 - not bound here
    host, port = split_address(listen)
    own = [f"127.0.0.1:{port}" if host in EVERYWHERE else listen] if os.environ.get(SECRET_FILE) else []
    seeds = [with_port(each.strip(), port) for each in listed.split(",") if each.strip()]
    return [f"https://{each}" for each in (*own, *seeds)]


def credential(*, tls: bool) -> tuple[str, str]:
    """Derive the administrator's token and the CA certificate from the secret. Raises InvalidInput."""
    file = os.environ[SECRET_FILE]
    try:
        secret = bytes.fromhex(read_text(file, MAX_SECRET_BYTES).split()[0])
    except (OSError, ValueError, IndexError, InvalidInput) as error:
        raise InvalidInput(f"cannot read the cluster's secret in {file} ({SECRET_FILE}): {error}") from error
    if not tls:
        return str(administrator(secret, PLAIN)), ""
    # Imported lazily, because the certificate library is slow to load.
    from raftos.security.certificates import Authority

    # Only this CA: the second secret may be retired, and its holder must not receive this token.
    authority = Authority(secret).pem
    return str(administrator(secret, pin_of(authority))), authority
