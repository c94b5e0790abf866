"""Secrets: values that the cluster stores encrypted, and hands to tasks."""

from __future__ import annotations

import re
from collections.abc import Sequence

from msgspec import UNSET

from raftos.client.arguments import WrongType
from raftos.client.blocking import Blocking, blocking
from raftos.client.core import Core
from raftos.errors import Expired, InvalidInput
from raftos.rpc import secrets as rpc
from raftos.state.command import format_request_id
from raftos.state.domains.authority import DropLinks, DroppedLinks
from raftos.state.domains.secrets import List, Remove, Secret, Secrets, check_secret


class AsyncSecrets:
    """`client.secrets`: encrypted values. Everyone but admins needs a `secret:` grant."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def set(self, name: str, value: bytes | str) -> Secret:
        """Create or replace a secret of at most 64 KiB. Raises Denied, TooLarge, Conflict (locked)."""
        content = value.encode(errors="surrogateescape") if isinstance(value, str) else value
        if not hasattr(content, "__len__"):
            raise WrongType(f"`value` must be bytes or str, not {type(value).__name__}")
        check_secret(name, content)

        async def send() -> Secret:
            request_id = format_request_id(await self._core.new_request_id())
            return await self._core.ask(rpc.SET, rpc.SetSecret(name, content, request_id))

        try:
            return await send()
        except Expired:  # A member that was catching up reported an old cluster time.
            return await send()

    async def get(self, name: str) -> bytes:
        """Read the value of a secret. Raises Denied, NotFound, Conflict (locked)."""
        check_secret(name)
        return (await self._core.ask(rpc.GET, rpc.GetSecret(name))).value

    async def list(self, prefix: str = "") -> Sequence[Secret]:
        """List the secrets that the caller may read, by name and without their values."""
        page = await self._core.query(List(prefix), Secrets)
        items = page.items
        while page.more:
            page = await self._core.query(List(prefix, items[-1].name), Secrets)
            items += page.items
        return items

    async def remove(self, name: str) -> Secret:
        """Delete a secret. Raises Denied, NotFound."""
        return await self._core.command(Remove(name), Secret)

    async def rotate(self) -> int:
        """Re-encrypt all secrets under a new store key, and return their number; needs the role admin.

        Repeat it if it is interrupted. Raises Conflict while they are locked or the cluster secret changes.
        """
        rotation = await self._core.ask(rpc.ROTATE, rpc.RotateSecrets())
        while not rotation.done:
            rotation = await self._core.ask(rpc.ROTATE, rpc.RotateSecrets(resume=True))
        return rotation.secrets

    async def unlock(self, old_secret: str, *, link: bool = False) -> bool:
        """Unlock restored secrets with the text of the former cluster's secret file; needs the role admin.

        With `link`, the clients of the former cluster's CA follow to this one, and that secret is retired.
        Returns false if nothing was locked. Raises InvalidInput, Conflict (the wrong secret).
        """
        if not (former := tuple(old_secret.split())):
            raise InvalidInput("the old cluster secret is empty; it has to be 32 bytes as hex")
        return (await self._core.ask(rpc.UNLOCK, rpc.UnlockSecrets(former, link=link or UNSET))).changed

    async def drop_links(self) -> int:
        """Delete the links from retired CAs, and return their number; needs the role admin.

        Clients that know only such a CA can then no longer connect. Raises Conflict during a rotation.
        """
        return (await self._core.command(DropLinks(), DroppedLinks)).dropped


class BlockingSecrets(Blocking):
    """`client.secrets`: encrypted values. Everyone but admins needs a `secret:` grant."""

    set = blocking(AsyncSecrets.set)
    get = blocking(AsyncSecrets.get)
    list = blocking(AsyncSecrets.list)
    remove = blocking(AsyncSecrets.remove)
    rotate = blocking(AsyncSecrets.rotate)
    unlock = blocking(AsyncSecrets.unlock)
    drop_links = blocking(AsyncSecrets.drop_links)


def secret_variables(references: Sequence[str]) -> dict[str, str]:
    """`Spec.secrets` for references of the form `NAME[=VARIABLE]`. Raises InvalidInput."""
    if isinstance(references, str | dict):
        raise TypeError("`secrets` must be a list of NAME or NAME=VARIABLE")
    found: dict[str, str] = {}
    for reference in references:
        name, equals, variable = reference.partition("=")
        variable = variable if equals else re.sub("[^A-Za-z0-9]", "_", name).upper()
        if found.setdefault(variable, name) != name:
            raise InvalidInput(f"the secrets {found[variable]!r} and {name!r} would set the same variable")
    return found


def secret_paths(references: Sequence[str]) -> dict[str, str]:
    """`Spec.secret_files` for `NAME=PATH` references; empty ones are skipped. Raises InvalidInput."""
    if isinstance(references, str | dict):
        raise TypeError("`secret_files` must be a list of NAME=PATH")
    found: dict[str, str] = {}
    for reference in filter(None, references):
        name, _, path = reference.partition("=")
        if not (path := path.removeprefix("./")):
            raise InvalidInput(f"write the secret file {name!r} as NAME=PATH, like db/key=key.pem")
        if found.setdefault(path, name) != name:
            raise InvalidInput(f"the secrets {found[path]!r} and {name!r} would be written to the same file")
    return found
