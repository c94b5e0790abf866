"""`raftos init`, `join` and `leave`: a multi-host cluster with one member per host.

`init` bootstraps a cluster and prints the join command for other hosts. Its token is derived from the cluster
secret, so it is valid before the member starts. The token pins the cluster's CA, so a joining host verifies
the cluster before sending anything.
"""

from __future__ import annotations

import asyncio
import secrets
import shlex
import time
import uuid
from pathlib import Path
from typing import BinaryIO

import click

from raftos.common.durable import write_file
from raftos.config import with_port
from raftos.config.env import read_overrides
from raftos.errors import REJOIN_ADVICE, Conflict, NotFound
from raftos.host.address import own_address, record_origin
from raftos.host.home import Home
from raftos.security import keys
from raftos_cli.common.base import Command, Invocation, Text, WholeNumber, pass_invocation
from raftos_cli.common.confirm import confirm, yes_option
from raftos_cli.common.connect import (
    endpoint_of,
    given_token,
    plan_join,
    ports_from,
    save_context,
    token_file_option,
    token_option,
)
from raftos_cli.common.current_context import announcing_context
from raftos_cli.common.removal import remove_member
from raftos_cli.seed_options import plaintext_option
from raftos_cli.start import default_folder, host_name, print_member, run_daemon

INVITATION_TTL_S = 3600
LEAVE_TIMEOUT_S = 30.0
POLL_S = 0.05
SECRET_BYTES = 32

name_option = click.option("--name", type=Text(), metavar="NAME", help="Node name.  [default: the host name]")
advertise_option = click.option(
    "--advertise",
    metavar="HOST",
    help="The host name or address that other nodes connect to.  [default: detected]",
)
port_option = click.option(
    "--port",
    type=WholeNumber(1, 65534),
    metavar="P",
    help="Client port; peers use the next port.  [default: 4001]",
)
folder_option = click.option(
    "--data-dir",
    metavar="D",
    type=click.Path(path_type=Path),
    help="Data directory.  [default: member/ in RAFTOS_HOME]",
)
prepare_option = click.option(
    "--prepare", is_flag=True, help="Configure the member without starting the daemon."
)


@click.command(
    "init",
    cls=Command,
    examples="""
        raftos init
        raftos init --cluster shop --advertise db1.example
        raftos init --prepare              then `raftos start`, as a service does
    """,
)
@click.option("--cluster", default="main", type=Text(), metavar="C", help="Cluster name.  [default: main]")
@name_option
@advertise_option
@port_option
@folder_option
@prepare_option
@pass_invocation
def init(
    run: Invocation,
    cluster: str,
    name: str | None,
    advertise: str | None,
    port: int | None,
    data_dir: Path | None,
    prepare: bool,
) -> None:
    """Bootstrap a cluster and run its first member on this host.

    Prints a join command for other hosts, valid for one hour. You become the cluster's administrator.
    """
    read_overrides()  # Reject a malformed environment variable before anything changes.
    home = Home(data_dir or default_folder())
    home.unlock()
    with home.exclusively():
        if home.config_file.exists():
            raise Conflict(f"{home.folder} already contains a member; `raftos start` runs it")
        host = advertise or own_address()
        api_port, peer_port = ports_from(port)
        plan = home.begin(
            name or host_name(), "voter", tls=True, host=host, port=api_port, peer_port=peer_port
        )
        record_origin(home.config_file, host, is_detected=not advertise)
        secret = secrets.token_bytes(SECRET_BYTES)
        write_file(home.private(home.secret_file), f"{secret.hex()}\n".encode())
        home.discard_plan()  # Bootstrapping contacts no cluster, so there is no join to resume.
        config = home.configure(
            plan, cluster=cluster, cluster_id=str(uuid.uuid4()), voters=(plan.voter(),), joined=False
        )
    context = home.admin_context()
    with announcing_context(run):
        save_context(context)
    pin = keys.pin_of(context.authority)
    invitation = keys.invitation(secret, pin, int(time.time()) + INVITATION_TTL_S)
    line = f"raftos join {shlex.quote(with_port(host, port)) if port else host} --token {invitation}"
    print_member(run, home, config, join=line)
    run.output.say(f"\nRun this on each other host within an hour:\n\n  {line}\n")
    if not prepare:
        run_daemon(home)


@click.command(
    "join",
    cls=Command,
    examples="""
        raftos join db1 --token T          as printed by `raftos init`
        raftos join db1 --token-file -     keep the token out of `ps`
        raftos join --token T              find a member on the local network
    """,
)
@click.argument("host", metavar="[HOST[:PORT]]", type=Text(), required=False)
@token_option
@token_file_option
@name_option
@click.option("--learner", is_flag=True, help="Join as a learner (non-voting member).")
@advertise_option
@port_option
@folder_option
@prepare_option
@plaintext_option
@pass_invocation
def join(
    run: Invocation,
    host: str | None,
    token: str | None,
    token_file: BinaryIO | None,
    name: str | None,
    learner: bool,
    advertise: str | None,
    port: int | None,
    data_dir: Path | None,
    prepare: bool,
    plaintext: bool,
) -> None:
    """Join this host to the cluster at HOST.

    The member runs in the foreground until Ctrl-C. Repeat an interrupted join to resume it. Afterwards, use
    `raftos start` to run the member. If `zeroconf` is installed, omit HOST to discover members on the local
    network.
    """
    from raftos.client import Client, lan

    credential = given_token(token, token_file)
    found = host or asyncio.run(lan.find(credential.pin))
    endpoint = endpoint_of(found, tls=credential.pin != keys.PLAIN)
    read_overrides()  # Reject a malformed environment variable before anything changes.
    home = Home(data_dir or default_folder())
    home.unlock()
    with home.exclusively():
        if home.plan() is None:
            if (known := home.config()) is not None:
                raise Conflict(
                    f"{home.folder} already contains the member {known.name}; `raftos start` runs it"
                )
            plan_join(home, endpoint, name or host_name(), "learner" if learner else "voter", advertise, port)
        elif name:
            home.rename(name)
        with Client([endpoint], token=str(credential), timeout_s=run.timeout_s) as client:
            config = home.finish(client, plaintext=plaintext)
        home.discard_plan()
    with announcing_context(run):
        save_context(home.admin_context(), use=False)
    print_member(run, home, config)
    run.output.say(f"{config.name} joined the cluster {config.cluster!r}.")
    if not prepare:
        run_daemon(home)


@click.command(
    "leave",
    waits=True,
    cls=Command,
    examples="""
        raftos leave
        raftos leave --yes
    """,
)
@yes_option
@click.option(
    "--force", is_flag=True, help="Remove immediately, even if files, volumes or fault tolerance are lost."
)
@folder_option
@pass_invocation
def leave(run: Invocation, yes: bool, force: bool, data_dir: Path | None) -> None:
    """Permanently remove this host's member from its cluster.

    Its data directory is kept. A former member still has the cluster secret.
    """
    from raftos.client import Client, contexts

    home = Home(data_dir or default_folder())
    config = home.config()
    if config is None:
        raise NotFound(f"{home.folder} contains no member to remove")
    result = {"name": config.name, "id": config.member_id, "cluster": config.cluster}
    if home.is_removed:
        run.output.data(result, lambda: None)
        run.output.say(f"{config.name} has left the cluster {config.cluster!r} already.")
        return
    confirm(f"Remove {config.name} from the cluster {config.cluster!r} permanently?", yes=yes)
    # A member with seeds has its secret outside its directory.
    access = Home(home.folder, Path(config.secret_file)).admin_context()
    # The first member's configuration lists no other member, so add the saved contexts' endpoints.
    known = [each for each in contexts.load().contexts.values() if each.token == access.token]
    endpoints = [*access.endpoints, *(endpoint for each in known for endpoint in each.endpoints)]
    with Client(endpoints, token=access.token, timeout_s=run.chosen_timeout_s or LEAVE_TIMEOUT_S) as client:
        remove_member(run, client, config.member_id, force=force, timeout_s=run.wait_timeout_s)
    deadline = time.monotonic() + LEAVE_TIMEOUT_S
    while home.is_in_use() and time.monotonic() < deadline:
        time.sleep(POLL_S)
    run.output.data(result, lambda: None)
    ended = "is still shutting down" if home.is_in_use() else "has stopped"
    run.output.say(
        f"{config.name} left the cluster {config.cluster!r} and {ended}; its data is in {home.data}. "
        f"Note that {REJOIN_ADVICE}."
    )
