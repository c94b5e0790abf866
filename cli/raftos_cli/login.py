"""`raftos login`, `logout` and `whoami`: authenticating to a cluster and saving it as a context."""

from __future__ import annotations

import asyncio
import sys
from typing import TYPE_CHECKING, BinaryIO
from urllib.parse import urlsplit

import click
import msgspec

from raftos.common.textinput import MAX_SECRET_BYTES, read_lines
from raftos.errors import Denied, InvalidInput, NotFound, Unreachable
from raftos.security import keys
from raftos_cli.common.base import Command, Invocation, Text, pass_invocation
from raftos_cli.common.confirm import YES, confirm, yes_option
from raftos_cli.common.connect import (
    endpoint_of,
    given_token,
    save_context,
    token_file_option,
    token_option,
)
from raftos_cli.common.current_context import announcing_context
from raftos_cli.common.revocation import revoking
from raftos_cli.removal import Removal, revoke_created_option
from raftos_cli.token import until

if TYPE_CHECKING:
    from raftos.client.contexts import Context, Target
    from raftos.rpc.access import Myself


@click.command(
    "login",
    cls=Command,
    examples="""
        raftos login db1 --token T
        raftos login db1 --user ann        asks for the password
        raftos login db1 --token-file - --as prod
    """,
)
@click.argument("host", metavar="HOST[:PORT]", type=Text())
@token_option
@token_file_option
@click.option("--user", type=Text(), metavar="NAME", help="Log in with a name and a password.")
@click.option(
    "--as", "name", type=Text(), metavar="NAME", help="The context's name.  [default: the cluster's]"
)
@yes_option
@pass_invocation
def login(
    run: Invocation,
    host: str,
    token: str | None,
    token_file: BinaryIO | None,
    user: str | None,
    name: str | None,
    yes: bool,
) -> None:
    """Log in to the cluster at HOST and save it as a context.

    It becomes the current context. A token identifies its cluster. Without a token, you are asked to verify
    the pin of the cluster's certificate, unless HOST has a certificate that this system trusts.
    """
    _check_host(host)
    if user is None:
        credential = given_token(token, token_file)
        access = _target(endpoint_of(host, tls=credential.pin != keys.PLAIN), str(credential))
    else:
        access = _log_in_with_password(endpoint_of(host, tls=True), user, run.timeout_s, yes=yes)
    me, context = asyncio.run(_context(access, run.timeout_s))
    with announcing_context(run):
        chosen = save_context(context, name=name)
    run.output.data(
        {"name": me.name, "role": me.role, "cluster": me.cluster, "context": chosen}, lambda: None
    )
    run.output.say(f"You are {me.name}, with the role {me.role}, in the cluster {me.cluster!r}.")


def _check_host(host: str) -> None:
    try:
        _ = urlsplit(endpoint_of(host, tls=True)).port
    except ValueError:
        raise InvalidInput("HOST must be the address of one member, such as db1 or db1:4001") from None


def _target(endpoint: str, token: str, authority: str = "") -> Target:
    from raftos.client.contexts import Target

    return Target((endpoint,), token, authority=authority)


async def _context(access: Target, timeout_s: float) -> tuple[Myself, Context]:
    """Return the token's identity, and a context with the cluster's endpoints and CA."""
    from raftos.client.contexts import Context
    from raftos.client.core import Core
    from raftos.rpc.access import WHOAMI, WhoAmI
    from raftos.rpc.cluster import MEMBERS, ShowMembers

    core = Core(access, timeout_s=timeout_s, attempt_timeout_s=timeout_s)
    try:
        me = await core.ask(WHOAMI, WhoAmI())
        members = await core.ask(MEMBERS, ShowMembers())
        # List the address that the user gave first: the members' advertised ones may be unreachable from this
        # host.
        endpoints = dict.fromkeys(
            (*access.endpoints, *(each.endpoint for each in members.items if each.endpoint))
        )
        return me, Context(tuple(endpoints), access.token, me.cluster, core.trust.authority)
    finally:
        await core.close()


def _log_in_with_password(endpoint: str, user: str, timeout_s: float, *, yes: bool) -> Target:
    """Log in with a password, sent only after the cluster's CA is trusted. Return a target with the token."""
    authority = _authority(endpoint, timeout_s, yes=yes) if endpoint.startswith("https://") else ""
    piped = None if sys.stdin.isatty() else _piped_password()
    password = piped or str(click.prompt("Password", hide_input=True, err=True))
    token = asyncio.run(_token(_target(endpoint, "", authority), user, password, timeout_s))
    return _target(endpoint, token, authority)


def _piped_password() -> str:
    """Read the password from stdin, after any answer to a question that turned out to be unnecessary."""
    lines = read_lines(sys.stdin.buffer, MAX_SECRET_BYTES)
    first = next(lines, "")
    if first.strip().lower() not in YES:
        return first  # The pipe may stay open, or hold the input of a later command.
    return next(lines, "") or first


def _authority(endpoint: str, timeout_s: float, *, yes: bool) -> str:
    """Return the endpoint's CA certificate, if a saved context, the system's roots or the user confirm it."""
    import ssl

    from raftos.client import contexts
    from raftos.client.http.trust import fetch_authorities, fetch_by_system_roots
    from raftos.security.tls import failure_reason

    parts = urlsplit(endpoint)
    address = (parts.hostname or "", parts.port or 0)

    async def fetch() -> list[str]:
        async with asyncio.timeout(timeout_s):
            return await fetch_authorities(*address)

    try:
        found = asyncio.run(fetch())
    except TimeoutError:
        raise Unreachable(f"{endpoint} did not respond within {timeout_s:g} s") from None
    except ssl.SSLError as error:
        raise Unreachable(
            f"{endpoint} cannot be reached: {failure_reason(error)}. If the cluster runs without TLS, "
            f"`raftos login http://{parts.netloc}` sends the password unencrypted"
        ) from error
    except OSError as error:
        raise Unreachable(f"{endpoint} cannot be reached: {error.strerror or error}") from error
    if not found:
        raise Denied(f"{endpoint} did not identify its cluster; is it a member?")
    known = "".join(each.authority for each in contexts.load().contexts.values())
    for certificate in found:
        if certificate in known:
            return certificate
    if verified := asyncio.run(fetch_by_system_roots(*address)):
        return verified
    pin = keys.pin_of(found[0])
    confirm(f"Its tokens begin with raftos_{pin}: is that your cluster?", yes=yes)
    return found[0]


async def _token(access: Target, user: str, password: str, timeout_s: float) -> str:
    """Exchange a user name and password for a token."""
    from raftos.client.core import Core
    from raftos.rpc.access import LOGIN, LogIn

    core = Core(access, timeout_s=timeout_s, attempt_timeout_s=timeout_s)
    try:
        return (await core.ask(LOGIN, LogIn(user, password))).token
    finally:
        await core.close()


@click.command("logout", cls=Command, examples="raftos logout")
@revoke_created_option
@pass_invocation
def logout(run: Invocation, *, revoke_created: bool = False) -> None:
    """Revoke the current context's token and remove the context.

    The administrator token is derived from the cluster secret and cannot be revoked.
    """
    from raftos.client import Client, contexts

    name = run.context or contexts.current(contexts.load())
    if name is None:
        raise NotFound("not logged in: there is no current context")
    # The environment may hold another token. Its endpoints still apply if it does not, as for a tunnel.
    target = contexts.resolve(run.endpoints, run.context)
    endpoints = target.endpoints if target.context == name else run.endpoints
    with Client(list(endpoints) or None, context=name, timeout_s=run.timeout_s) as client:
        me = client.access.whoami()
        with revoking(run, client), Removal(run, client, revoke_created=revoke_created) as ending:
            client.access.logout()
    with announcing_context(run):
        contexts.remove(name)
    run.output.data({"context": name}, lambda: None)
    run.output.say(f"{me.name} is logged out of {me.cluster!r}, and the context {name!r} is removed.")
    ending.report()


@click.command("whoami", cls=Command, examples="raftos whoami --grants")
@click.option("--grants", is_flag=True, help="Also list your policies and what they grant.")
@pass_invocation
def whoami(run: Invocation, *, grants: bool = False) -> None:
    """Show the name, role and teams of the current token."""
    with run.client() as client:
        me = client.access.whoami()
        own = client.access.grants() if grants else None
    lines = [f"{me.name}  {me.role}  {me.cluster}{until(me.expires_ms)}"]
    lines += [f"team      {each.team}  {each.rank}" for each in me.teams]
    if own is None:
        run.output.data(me, lambda: "\n".join(lines))
        return
    lines += [f"policy    {name}" for name in own.policies]
    lines += [] if own.restricted else ["all       everything that the role allows, except secrets"]
    for mode, granted in (("write", own.write), ("read", own.read), ("withheld", own.withheld)):
        lines += [f"{mode:<10}{grant}" for grant in granted]
    lines += [f"rate      {own.rate} requests per second"] if own.rate else []
    run.output.data({**msgspec.structs.asdict(me), "grants": own}, lambda: "\n".join(lines))
