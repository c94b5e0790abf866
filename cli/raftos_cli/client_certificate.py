"""Writes the files of `raftos token create --certificate`. The private key never leaves this host."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftos.errors import Conflict, InvalidInput, RaftosError

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.client.access import NewToken
    from raftos_cli.common.base import Invocation

FILES = ("ca.pem", "cert.pem", "key.pem")


def prepare(client: Client, directory: Path) -> None:
    """Create the directory, before any token exists. Raises InvalidInput, Conflict."""
    if not client.access.authority():
        raise InvalidInput("this cluster does not use TLS, so it accepts no certificates; use a password")
    if taken := [name for name in FILES if os.path.lexists(directory / name)]:
        raise Conflict(f"{directory / taken[0]} exists; remove it, or choose another directory")
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise InvalidInput(f"cannot create {directory}: {error.strerror}") from error


def write(run: Invocation, client: Client, token: NewToken, directory: Path, *, is_new: bool) -> None:
    """Get a certificate for a token, and store it. On failure, revoke a new token. Raises RaftosError."""
    from raftos.client import Client, contexts
    from raftos.common.durable import write_file
    from raftos.security.certificates import new_key, public_key_of

    endpoints = contexts.resolve(run.endpoints, run.context).endpoints
    key = new_key()
    with Client(endpoints, token=token.token, timeout_s=run.timeout_s) as own:
        try:
            contents = (client.access.authority(), own.access.certificate(public_key_of(key)), key)
            for name, content in zip(FILES, contents, strict=True):
                write_file(directory / name, content.encode(), among_user_files=True)
        except (OSError, RaftosError) as error:
            for name in FILES:
                with suppress(OSError):
                    (directory / name).unlink()
            if is_new:
                own.access.logout()
            if isinstance(error, OSError):
                raise InvalidInput(f"cannot write to {directory}: {error.strerror}") from error
            raise
