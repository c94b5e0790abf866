"""`raftos token`: manages tokens for users, programs and nodes, and prints the cluster's CA."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, cast

import click
import msgspec

from raftos.errors import NotFound
from raftos_cli import client_certificate, removal
from raftos_cli.common.base import Duration, Group, Invocation, Text, WholeNumber, pass_invocation
from raftos_cli.common.follow import local_time
from raftos_cli.common.output import Column, print_table
from raftos_cli.common.revocation import revoking
from raftos_cli.common.show import facts_text
from raftos_cli.policy import OPERATOR_NOTE
from raftos_cli.task.display import age_text

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.client.access import NewToken
    from raftos.state.domains.access import Role, Token, UserRole

JOIN_TOKEN_TTL_S = 3600.0
"""Default lifetime of a join token in seconds. Other tokens last until they are revoked."""
S3_REGION = "us-east-1"
"""The region printed for S3 clients. Members accept any; this is S3's default, which needs no setup."""
ROLES = ("viewer", "user", "operator", "admin", "member", "agent")

personal_option = click.option(
    "--personal", is_flag=True, help="One of your own tokens, which act for you. This needs no admin."
)
s3_option = click.option("--s3", is_flag=True, help="Print an S3 access key pair instead.")
certificate_option = click.option(
    "--certificate",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Write an etcd client certificate to DIR instead.",
)

token = Group(
    "token",
    help="Manage access tokens for users, programs and nodes.",
    examples="""
        raftos token create --role viewer --name dashboard --team lab
        raftos token create --role member --uses 1
        raftos token ls
        curl -H "Authorization: Bearer $(raftos token show)" URL/v1/status
    """,
)


def until(expires_ms: int | None) -> str:
    """Format an expiry in local time, such as `, until 2027-01-16 09:30:00`; empty if there is none."""
    if expires_ms is None:
        return ""
    return f", until {local_time(expires_ms)}"


def print_s3_keys(run: Invocation, client: Client) -> None:
    """Print the S3 keys of the client's token as shell `export` lines."""
    from shlex import quote

    from raftos.common.durable import make_folder, write_file
    from raftos.common.home import home
    from raftos.security.keys import pin_of

    made = client.access.s3_keys()
    shown = {
        "AWS_ACCESS_KEY_ID": made.access_key,
        "AWS_SECRET_ACCESS_KEY": made.secret_key,
        "AWS_ENDPOINT_URL_S3": made.endpoint,
        "AWS_DEFAULT_REGION": S3_REGION,
    }
    authority = client.access.authority()
    if authority and not _has_owners_certificate(made.endpoint, authority):
        bundle = home() / f"authority-{pin_of(authority)}.pem"
        make_folder(bundle.parent)
        write_file(bundle, authority.encode())
        shown["AWS_CA_BUNDLE"] = str(bundle)
    lines = [f"export {name}={quote(value)}" for name, value in shown.items()]
    run.output.data(shown, lambda: "\n".join(lines))


def _has_owners_certificate(endpoint: str, authority: str) -> bool:
    """Return whether HTTPS clients need the system's roots for the endpoint, not the cluster's CA."""
    import asyncio
    from urllib.parse import urlsplit

    from raftos.client.http.trust import Trust

    parts = urlsplit(endpoint)
    return asyncio.run(Trust(authority).has_owners_certificate(parts.hostname or "", parts.port or 443))


@token.command(
    "create",
    examples="""
        raftos token create --role user --name shop --policy shop
        raftos token create --role user --name backup --team lab --s3
        raftos token create --role user --policy kubernetes --certificate pki
        raftos token create --personal --role viewer --name laptop
        raftos token create --role member --ttl 10m --uses 2
    """,
)
@click.option("--role", type=click.Choice(ROLES), required=True, help="The token's role.")
@click.option("--name", type=Text(), metavar="NAME", help="Name of the token's owner.  [default: ROLE-ID]")
@click.option(
    "--policy", "policies", type=Text(), multiple=True, metavar="NAME", help="Attach a policy; repeatable."
)
@click.option("--team", type=Text(), metavar="NAME", help="Give it only this team's grants; for its owners.")
@click.option("--ttl", type=Duration(), metavar="TIME", help="Token lifetime.  [default: until revoked]")
@click.option(
    "--uses", type=WholeNumber(1, 100), metavar="N", help="Maximum number of nodes that can join with it."
)
@s3_option
@certificate_option
@personal_option
@pass_invocation
def create(
    run: Invocation,
    role: str,
    name: str | None,
    ttl: float | None,
    uses: int | None,
    *,
    s3: bool,
    policies: tuple[str, ...] = (),
    team: str | None = None,
    personal: bool = False,
    certificate: Path | None = None,
) -> None:
    """Create a token and print it; it cannot be shown again.

    A `viewer` reads, a `user` also writes data, an `operator` manages the cluster, and an `admin` manages
    access. The roles `member` and `agent` are for joining nodes; these tokens expire after an hour unless
    --ttl is given.

    A viewer or user needs --team, --policy or --personal, unless the default policy is `unrestricted`.
    """
    if s3 and role in {"member", "agent"}:
        raise click.UsageError(f"A token with the role {role} is for joining nodes and cannot access files.")
    if ttl is None and role in {"member", "agent"}:
        ttl = JOIN_TOKEN_TTL_S
    if personal and (policies or team is not None or uses or role in {"member", "agent"}):
        raise click.UsageError("A personal token has your policies and teams, and cannot join nodes.")
    if certificate and (s3 or role in {"member", "agent"}):
        raise click.UsageError(
            "--certificate is for etcd clients, and goes with neither --s3 nor a node's role."
        )
    with run.client() as client:
        if certificate:
            client_certificate.prepare(client, certificate)
        may_inherit = not personal and team is None and role in {"viewer", "user", "operator"}
        namesake = removal.dependents(client, user=name) if name and may_inherit else None
        if personal:
            made = client.access.create_personal_token(cast("UserRole", role), name=name or role, ttl_s=ttl)
        else:
            made = client.access.create_token(
                cast("Role", role), name=name, ttl_s=ttl, uses=uses, policies=policies or None, team=team
            )
        if certificate:
            client_certificate.write(run, client, made, certificate, is_new=True)
    if policies and role == "operator":
        run.output.warn(OPERATOR_NOTE)
    if namesake and namesake.left_by_tokens:
        run.output.warn(
            f"An earlier token named {name} left {removal.listed(namesake.left_by_tokens)}. This token can "
            "access what its `{user}` grants cover; if it should not, revoke it and choose another name."
        )
    _print_secret(run, made, certificate, s3=s3)


def _print_secret(run: Invocation, made: NewToken, certificate: Path | None, *, s3: bool) -> None:
    """Print a new token, its S3 keys, or where its certificate was written."""
    if certificate:
        run.output.data({"id": made.id, "directory": str(certificate)}, lambda: made.id)
        run.output.remark(
            f"Wrote {', '.join(client_certificate.FILES)} to {certificate}. The certificate ends with this "
            f"token{until(made.expires_ms)}. Members accept it if they set etcd_client_certificates."
        )
        return
    if s3:
        from raftos.client import Client, contexts

        endpoints = contexts.resolve(run.endpoints, run.context).endpoints
        with Client(endpoints, token=made.token, timeout_s=run.timeout_s) as own:
            print_s3_keys(run, own)
        run.output.remark(
            f"These keys belong to the token {made.id} and expire with it{until(made.expires_ms)}."
        )
        return
    run.output.data(made, lambda: made.token)
    run.output.remark(f"It has the role {made.role}{until(made.expires_ms)}; it is not shown again.")


@token.command(
    "rotate",
    examples="""
        raftos token rotate 4kq2zd7a --overlap 1h
        raftos token rotate 4kq2zd7a --overlap 0 --ttl 90d
        raftos token rotate 4kq2zd7a --overlap 1d --s3
    """,
)
@click.argument("id", type=Text())
@click.option(
    "--overlap",
    type=Duration(or_none=True),
    required=True,
    metavar="TIME",
    help="How long the old secret stays valid; may be 0.",
)
@click.option("--ttl", type=Duration(), metavar="TIME", help="Lifetime from now.  [default: as before]")
@s3_option
@certificate_option
@personal_option
@pass_invocation
def rotate(
    run: Invocation,
    id: str,
    overlap: float,
    ttl: float | None,
    certificate: Path | None,
    *,
    s3: bool,
    personal: bool,
) -> None:
    """Give the token ID a new secret, and print it.

    The token keeps its id, policies, tasks, services and volumes. JWTs, S3 keys, certificates and browser
    sessions end with the secret that they came from. If the output is lost, repeat the command.
    """
    if certificate and s3:
        raise click.UsageError("Give either --certificate or --s3.")
    with run.client() as client:
        is_admin = client.access.whoami().role == "admin"
        known = client.access.tokens() if (certificate or s3) and is_admin and not personal else ()
        if any(each.id == id and each.role in {"member", "agent"} for each in known):
            raise click.UsageError("A node's token has neither S3 keys nor a certificate.")
        if certificate:
            client_certificate.prepare(client, certificate)
        with revoking(run, client):
            made = client.access.rotate_token(id, overlap_s=overlap, ttl_s=ttl, personal=personal)
        if certificate:
            client_certificate.write(run, client, made, certificate, is_new=False)
    _print_secret(run, made, certificate, s3=s3)


@token.command("ls", examples="raftos token ls")
@click.option("--personal", is_flag=True, help="Only your own tokens and logins; this needs no admin.")
@pass_invocation
def ls(run: Invocation, *, personal: bool = False) -> None:
    """List the tokens, the newest first, without their secrets.

    CREATOR made the current secret. A first use appears within a minute, and later ones once an hour.
    """
    with run.client() as client:
        items = client.access.personal_tokens() if personal else client.access.tokens()

    def table() -> None:
        columns = [
            Column("ID"),
            Column("NAME", wraps=True),
            Column("ROLE"),
            Column("LASTS"),
            Column("USES LEFT"),
            Column("CREATOR"),
            Column("AGE"),
            Column("LAST USED"),
        ]
        rows = [
            [
                each.id,
                each.name,
                each.role,
                until(each.expires_ms).removeprefix(", ") or "until revoked",
                each.uses_left,
                each.creator,
                each.created_ms and _age(each.created_ms),
                _last_use(each),
            ]
            for each in items
        ]
        print_table(columns, rows)

    run.output.data({"items": items}, table)


def _age(time_ms: int) -> str:
    return age_text(time.time() * 1000 - time_ms)


def _last_use(listed: Token) -> str:
    """Format when a token was last used."""
    if listed.used_ms:
        return f"{_age(listed.used_ms)} ago"
    return "never" if listed.created_ms else "unknown"


@token.command("revoke", examples="raftos token revoke 4kq2zd7a")
@click.argument("id", type=Text())
@personal_option
@removal.revoke_created_option
@pass_invocation
def revoke(run: Invocation, id: str, *, personal: bool = False, revoke_created: bool = False) -> None:
    """Revoke the token ID; `raftos token ls` shows the ids.

    This cancels the tasks of a program's token, and suspends its services and triggers. To keep them, use
    `raftos token rotate`. --revoke-created also works for a token that is already revoked.
    """
    with (
        run.client() as client,
        revoking(run, client),
        removal.Removal(run, client, token=id, revoke_created=revoke_created) as ending,
    ):
        try:
            revoked = client.access.revoke_personal_token(id) if personal else client.access.revoke_token(id)
        except NotFound:
            if not ending.revoked:
                raise
            run.output.data({"id": id}, lambda: None)
            return
    run.output.data(revoked, lambda: None)
    run.output.say(f"The token {revoked.id} of {revoked.name} is revoked.")
    ending.report()


@token.command(
    "jwt",
    examples="""
        raftos token jwt
        curl -H "Authorization: Bearer $(raftos token jwt)" URL
    """,
)
@click.option("--ttl", type=Duration(), default="10m", metavar="TIME", help="Token lifetime.  [default: 10m]")
@click.option(
    "--secret",
    "secrets",
    type=Text(),
    multiple=True,
    metavar="NAME",
    help="Let it read only this secret; repeatable.",
)
@pass_invocation
def jwt(run: Invocation, ttl: float, secrets: tuple[str, ...] = ()) -> None:
    """Print a signed JWT for your identity.

    Other programs can verify it with the keys at `/.well-known/jwks.json` on any member. In raftos it has the
    permissions of your login until that is revoked.
    """
    with run.client() as client:
        made = client.access.jwt(ttl_s=ttl, secrets=secrets)
    run.output.data(made, lambda: made.jwt)


@token.command(
    "show",
    examples="""
        raftos token show
        raftos token show --context dev
        eval "$(raftos token show --s3)"
    """,
)
@click.argument("id", type=Text(), required=False)
@click.option("--s3", is_flag=True, help="Print the token's S3 access key pair instead.")
@personal_option
@pass_invocation
def show(run: Invocation, *, s3: bool, id: str | None = None, personal: bool = False) -> None:
    """Print the token of the current context. It grants your permissions, so keep it secret.

    With ID, show that token's name, role, creator and dates instead.
    """
    if id is not None:
        if s3:
            raise click.UsageError("--s3 is only for the token of the current context.")
        with run.client() as client:
            items = client.access.personal_tokens() if personal else client.access.tokens()
        found = next((each for each in items if each.id == id), None)
        if found is None:
            raise NotFound("there is no token with this id; `raftos token ls` lists them")
        run.output.record(found, id, lambda: facts_text(msgspec.to_builtins(found)))
        return
    if personal:
        raise click.UsageError("--personal needs an ID.")
    if s3:
        with run.client() as client:
            print_s3_keys(run, client)
        return
    from raftos.client import contexts

    secret = contexts.resolve(run.endpoints, run.context).token
    if not secret:
        raise NotFound("there is no current context, so there is no token; `raftos dev start` creates one")
    run.output.data({"token": secret}, lambda: secret)


@token.command(
    "ca",
    examples="""
        raftos token ca > ca.pem
        curl --cacert <(raftos token ca) URL/livez
    """,
)
@pass_invocation
def ca(run: Invocation) -> None:
    """Print the cluster's CA certificate.

    For clients such as curl, boto3 and Patroni. The certificate is public.
    """
    with run.client() as client:
        authority = client.access.authority()
    if not authority:
        raise NotFound("this cluster has no certificate because TLS is disabled")
    run.output.data({"authority": authority}, authority.rstrip)
