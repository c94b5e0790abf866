"""Derives admin credentials from the cluster secret, for commands run on a member.

The variables are those of `raftos start --seeds`. The member of this machine is asked first, then the seeds.
Certificate and token follow from the secret, so nobody logs in and nothing is stored.
"""

from __future__ import annotations

import os

from raftos.common.textinput import MAX_SECRET_BYTES, read_text
from raftos.config import API_PORT, EVERYWHERE, split_address, with_port
from raftos.errors import InvalidInput
from raftos.security.keys import PLAIN, administrator, pin_of

SECRET_FILE = "RAFTOS_SECRET_FILE"  # noqa: S105 - the name of a variable


def endpoints() -> list[str]:
    """The members that the environment names as seeds, after the own one. Raises StartupError."""
    if not (listed := os.environ.get("RAFTOS_SEEDS")):
        return []
    listen = with_port(os.environ.get("RAFTOS_LISTEN") or "0.0.0.0", API_PORT)  # noqa: S104 - compared below
    host, port = split_address(listen)
    own = [f"127.0.0.1:{port}" if host in EVERYWHERE else listen] if os.environ.get(SECRET_FILE) else []
    seeds = [with_port(each.strip(), port) for each in listed.split(",") if each.strip()]
    return [f"https://{each}" for each in (*own, *seeds)]


def credential(*, tls: bool) -> tuple[str, str]:
    """The administrator's token and the cluster's certificate, of the secret. Raises InvalidInput."""
    file = os.environ[SECRET_FILE]
    try:
        secret = bytes.fromhex(read_text(file, MAX_SECRET_BYTES).split()[0])
    except (OSError, ValueError, IndexError, InvalidInput) as error:
        raise InvalidInput(f"cannot read the cluster's secret in {file} ({SECRET_FILE}): {error}") from error
    if not tls:
        return str(administrator(secret, PLAIN)), ""
    from raftos.security.certificates import Authority  # It takes a while to load.

    authority = Authority(secret).pem
    return str(administrator(secret, pin_of(authority))), authority
