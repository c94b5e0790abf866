"""`raftos secret`: encrypted values for programs and tasks."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING

import click

from raftos.common.textinput import MAX_SECRET_BYTES, read_bytes, read_text
from raftos.errors import InvalidInput, RaftosError
from raftos_cli.common.base import Group, Invocation, Text, pass_invocation
from raftos_cli.common.confirm import confirm, yes_option
from raftos_cli.common.follow import timestamp
from raftos_cli.common.output import Column, print_table
from raftos_cli.common.revocation import revoking
from raftos_cli.common.show import add_show
from raftos_cli.common.sizes import counted
from raftos_cli.common.words import FreeText
from raftos_cli.kv.values import text_or_base64

INPUT_FILE = click.Path(exists=True, dir_okay=False, allow_dash=True)

if TYPE_CHECKING:
    from raftos.client import Client

secret = Group(
    "secret",
    help="Store secrets, and pass them to tasks.",
    examples="""
        raftos secret set db/password
        raftos task submit --secret db/password=PGPASSWORD -- psql -l
    """,
)


@secret.command(
    "set",
    examples="""
        raftos secret set db/password
        openssl rand -hex 16 | raftos secret set api-token
        raftos secret set tls/key --file server.key
    """,
)
@click.argument("name", type=Text())
@click.argument("value", type=FreeText(), required=False)
@click.option("--file", metavar="FILE", type=INPUT_FILE, help="Store FILE byte for byte; - for stdin.")
@pass_invocation
def set_secret(run: Invocation, name: str, value: str | None, file: str | None) -> None:
    """Create or replace the secret NAME, of at most 64 KiB.

    Without VALUE, which `ps` and the shell's history would show, it is read from a hidden prompt, or as text
    from stdin without the final line end.
    """
    from raftos.state.domains.secrets import check_secret

    check_secret(name)
    content = _read_value(value, file)
    with run.client() as client:
        stored = client.secrets.set(name, content)
        users = _services_using(client, name) if stored.version > 1 else ""
    run.output.data(stored, lambda: None)
    run.output.say(f"Stored version {stored.version} of {name}.")
    if users:
        run.output.say(f"These services keep the old value until `raftos service restart`: {users}")


def _services_using(client: Client, name: str) -> str:
    """Name the services that use a secret; empty if they cannot be listed."""
    with suppress(RaftosError):
        return ", ".join(each.name for each in client.services.list() if name in each.secrets)
    return ""


def _read_value(value: str | None, file: str | None) -> bytes | str:
    """Return a secret's value from the argument, the file, a hidden prompt or stdin."""
    from raftos.state.domains.secrets import MAX_VALUE_BYTES

    if file is not None:
        if value is not None:
            raise click.UsageError("give VALUE or --file, not both")
        return read_bytes(sys.stdin.buffer if file == "-" else file, MAX_VALUE_BYTES)
    if value is not None and value != "-":
        return value
    if sys.stdin.isatty():
        return str(click.prompt("Value", hide_input=True, err=True))
    if text := read_text(sys.stdin.buffer, MAX_VALUE_BYTES + len("\r\n")).removesuffix("\n"):
        return text
    raise InvalidInput("stdin is empty, so nothing was stored; for an empty secret give '' as VALUE")


@secret.command("get", examples="raftos secret get tls/key --raw > server.key")
@click.argument("name", type=Text())
@click.option("--raw", is_flag=True, help="Print the value without a final newline.")
@pass_invocation
def get(run: Invocation, name: str, raw: bool) -> None:
    """Print the value of the secret NAME. Exits 3 if there is none."""
    with run.client() as client:
        value = client.secrets.get(name)
    run.output.data({"name": name, **text_or_base64(value)}, lambda: click.echo(value, nl=not raw))


@secret.command("ls", examples="raftos secret ls db/")
@click.argument("prefix", type=Text(), default="")
@pass_invocation
def ls(run: Invocation, prefix: str) -> None:
    """List the secrets that you may read, without their values."""
    with run.client() as client:
        items = client.secrets.list(prefix)
    columns = [Column("NAME", wraps=True), Column("VERSION", number=True), Column("UPDATED")]
    rows = [[each.name, each.version, timestamp(each.updated_ms)] for each in items]
    run.output.data({"items": items}, lambda: print_table(columns, rows))


@secret.command("rm", examples="raftos secret rm db/password")
@click.argument("name", type=Text())
@pass_invocation
def rm(run: Invocation, name: str) -> None:
    """Delete the secret NAME. Queued tasks that need it wait."""
    with run.client() as client:
        run.output.data(client.secrets.remove(name), lambda: None)
        users = _services_using(client, name)
    run.output.say(f"Deleted {name}.")
    if users:
        run.output.warn(f"these services cannot start new instances until it is set again: {users}")


@secret.command("rotate", examples="raftos secret rotate")
@pass_invocation
def rotate(run: Invocation) -> None:
    """Re-encrypt all secrets under a new store key.

    This is the last step of rotating the cluster secret. Repeat it if it is interrupted.
    """
    with run.client() as client:
        count = client.secrets.rotate()
    run.output.data({"secrets": count}, lambda: None)
    run.output.say(
        f"Re-encrypted {counted(count, 'secret')}. Former members knew the values: change them too."
    )


@secret.command("unlock", examples="raftos secret unlock --old-secret-file old-secret")
@click.option(
    "--old-secret-file",
    "file",
    required=True,
    metavar="FILE",
    type=INPUT_FILE,
    help="The secret file of the former cluster; - for stdin.",
)
@click.option("--link", is_flag=True, help="Also take over the former cluster's clients. Never in a drill.")
@pass_invocation
def unlock(run: Invocation, file: str, *, link: bool = False) -> None:
    """Unlock the secrets and stored task output after a restore."""
    text = read_text(sys.stdin.buffer if file == "-" else file, MAX_SECRET_BYTES)
    with run.client() as client:
        changed = client.secrets.unlock(text, link=link)
    run.output.data({"changed": changed}, lambda: None)
    run.output.say("The secrets are unlocked." if changed else "The secrets were not locked.")
    run.output.say("Task output is unlocked only if it was stored under this secret: try `raftos logs`.")
    if link:
        run.output.say("The tokens, contexts and CA files of that secret's time now lead to this cluster.")


@secret.command("drop-links", examples="raftos secret drop-links")
@yes_option
@pass_invocation
def drop_links(run: Invocation, *, yes: bool) -> None:
    """Stop serving clients that know only a retired CA.

    Their tokens then need the current prefix, and their contexts and CA files must be renewed. The tokens
    that may be affected are named first.
    """
    with run.client() as client:
        for warning in client.status().warnings:
            if warning.alarm == "OLD_CA":
                run.output.warn(warning.message)
        confirm("Refuse the clients whose token, context or CA file names a retired CA?", yes=yes)
        count = client.secrets.drop_links()
    run.output.data({"dropped": count}, lambda: None)
    run.output.say(f"Dropped {counted(count, 'link')}.")


@secret.command("scope", examples="raftos secret scope named")
@click.argument("scope", type=click.Choice(["all", "named"]), required=False)
@pass_invocation
def secret_scope(run: Invocation, scope: str | None) -> None:
    """Show or set which secrets JWTs and task credentials can use.

    With `named`, the default, they only read the secrets that were named with --secret. With `all`, they have
    their owner's secret grants.
    """
    with run.client() as client, revoking(run, client, applies=scope == "named"):
        if scope is not None:
            client.access.set_secret_scope("named" if scope == "named" else "all")
        current = scope or ("named" if client.access.policies().named_secrets else "all")
    run.output.data({"scope": current}, lambda: current if scope is None else None)
    if scope is not None:
        which = "only the secrets that they name" if scope == "named" else "all of their owner's secrets"
        run.output.say(f"JWTs and task credentials can now use {which}.")


add_show(secret, "secret", "db/password", lambda client, name: client.secrets.list(name))
