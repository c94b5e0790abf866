"""`raftos init`, `join` and `leave`: a cluster of several machines, one member on each.

`init` begins one, and prints the line that lets other machines join. The token in it follows from the
cluster's secret, so it is good before the member runs; and it names the certificate that the cluster is known
by, so that the other side is verified before anything is sent to it.
"""

from __future__ import annotations

import asyncio
import secrets
import time
import uuid
from pathlib import Path
from typing import BinaryIO

import click

from raftos.durable import write_file
from raftos.errors import Conflict, NotFound
from raftos.security import keys
from raftos_cli.common.base import Command, Invocation, Text, WholeNumber, pass_invocation
from raftos_cli.common.confirm import confirm, yes_option
from raftos_cli.common.connect import (
    endpoint_of,
    given_token,
    own_address,
    ports_from,
    remember,
    take_seat,
    token_file_option,
    token_option,
)
from raftos_cli.common.member_dir import Home
from raftos_cli.start import default_folder, host_name, run_daemon, tell

INVITATION_S = 3600
LEAVE_S = 30.0
POLL_S = 0.05
SECRET_BYTES = 32

name_option = click.option("--name", type=Text(), metavar="NAME", help="Its name.  [default: this host's]")
advertise_option = click.option(
    "--advertise", metavar="HOST", help="The name or address by which others find this machine."
)
port_option = click.option(
    "--port",
    type=WholeNumber(1, 65534),
    metavar="P",
    help="Its port for clients; the next one is for peers.  [default: 4001]",
)
folder_option = click.option(
    "--data-dir",
    metavar="D",
    type=click.Path(path_type=Path),
    help="Where it keeps everything.  [default: member/ in RAFTOS_HOME]",
)
prepare_option = click.option("--prepare", is_flag=True, help="Leave starting the daemon to you.")


@click.command(
    "init",
    cls=Command,
    examples="""
        raftos init
        raftos init --cluster shop --advertise db1.example
        raftos init --prepare              then `raftos start`, as a service does
    """,
)
@click.option("--cluster", default="main", type=Text(), metavar="C", help="Its name.  [default: main]")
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
    """Begin a cluster on this machine, and run its first member.

    Prints the line that lets another machine join, good for an hour. You become its administrator.
    """
    home = Home(data_dir or default_folder())
    with home.exclusively():
        if home.config_file.exists():
            raise Conflict(f"{home.folder} holds a member already; `raftos start` runs it")
        host = advertise or own_address()
        api_port, peer_port = ports_from(port)
        plan = home.begin(
            name or host_name(), "voter", tls=True, host=host, port=api_port, peer_port=peer_port
        )
        secret = secrets.token_bytes(SECRET_BYTES)
        write_file(home.secret_file, f"{secret.hex()}\n".encode())
        home.settle()  # Nobody is asked, so there is nothing to go on with until there is a configuration.
        config = home.configure(
            plan, cluster=cluster, cluster_id=str(uuid.uuid4()), voters=(plan.voter(),), joined=False
        )
    context = home.administration()
    remember(context)
    pin = keys.pin_of(context.authority)
    invitation = keys.invitation(secret, pin, int(time.time()) + INVITATION_S)
    line = f"raftos join {host}{f':{port}' if port else ''} --token {invitation}"
    tell(run, home, config, join=line)
    run.output.say(f"\nOn each other machine, within an hour:\n\n  {line}\n")
    if not prepare:
        run_daemon(home)


@click.command(
    "join",
    cls=Command,
    examples="""
        raftos join db1 --token T          as `raftos init` printed it
        raftos join db1 --token-file -     from stdin, as arguments show in `ps`
        raftos join --token T              finds a member on the local network
    """,
)
@click.argument("host", metavar="[HOST[:PORT]]", type=Text(), required=False)
@token_option
@token_file_option
@name_option
@click.option("--learner", is_flag=True, help="Join without a vote.")
@advertise_option
@port_option
@folder_option
@prepare_option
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
) -> None:
    """Let this machine join the cluster of the member at HOST.

    Its own member runs in the foreground until Ctrl-C. Interrupted, the same command finishes it. From then
    on `raftos start` runs it, and asks nobody. Members are found without HOST where `zeroconf` is installed.
    """
    from raftos.client import Client, lan

    shown = given_token(token, token_file)
    found = host or asyncio.run(lan.find(shown.pin))
    endpoint = endpoint_of(found, tls=shown.pin != keys.PLAIN)
    home = Home(data_dir or default_folder())
    with home.exclusively():
        if home.plan() is None:
            if (known := home.config()) is not None:
                raise Conflict(f"{home.folder} holds the member {known.name} already; `raftos start` runs it")
            take_seat(home, endpoint, name or host_name(), "learner" if learner else "voter", advertise, port)
        elif name:
            home.rename(name)
        with Client([endpoint], token=str(shown), timeout_s=run.timeout_s) as client:
            config = home.finish(client)
        home.settle()
    remember(home.administration(), use=False)
    tell(run, home, config)
    run.output.say(f"{config.name} belongs to the cluster {config.cluster!r} now.")
    if not prepare:
        run_daemon(home)


@click.command(
    "leave",
    cls=Command,
    examples="""
        raftos leave
        raftos leave --yes
    """,
)
@yes_option
@click.option(
    "--force", is_flag=True, help="At once, even if another failure or lost files would be the price."
)
@folder_option
@pass_invocation
def leave(run: Invocation, yes: bool, force: bool, data_dir: Path | None) -> None:
    """Take this machine's member out of its cluster for good.

    Its data stays in its folder, for people. Whoever was a member knows the cluster's secret.
    """
    from raftos.client import Client, contexts

    home = Home(data_dir or default_folder())
    config = home.config()
    if config is None:
        raise NotFound(f"{home.folder} holds no member, so nobody leaves")
    told = {"name": config.name, "id": config.member_id, "cluster": config.cluster}
    if home.is_removed:
        run.output.data(told, lambda: None)
        run.output.say(f"{config.name} has left the cluster {config.cluster!r} already.")
        return
    confirm(f"Remove {config.name} from the cluster {config.cluster!r} for good?", yes=yes)
    access = home.administration()
    # The first member knew no other when its configuration was written.
    known = [each for each in contexts.load().contexts.values() if each.token == access.token]
    endpoints = [*access.endpoints, *(endpoint for each in known for endpoint in each.endpoints)]
    with Client(endpoints, token=access.token, timeout_s=run.chosen_timeout_s or LEAVE_S) as client:
        client.members.remove(config.member_id, force=force)
    deadline = time.monotonic() + LEAVE_S
    while home.is_in_use() and time.monotonic() < deadline:
        time.sleep(POLL_S)
    run.output.data(told, lambda: None)
    ended = "still runs, and will stop" if home.is_in_use() else "has stopped"
    run.output.say(
        f"{config.name} left the cluster {config.cluster!r} and {ended}; its data is in {home.data}."
    )
