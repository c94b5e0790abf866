"""The bootstrap options of `raftos start`, and their environment variables for containers.

The names avoid those that Kubernetes injects for a service named `raftos`, such as `RAFTOS_PORT` and
`RAFTOS_SERVICE_HOST`.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import click
import msgspec

from raftos.config import API_PORT, Restore, Start, is_host, next_port, split_address, with_port
from raftos.config.env import ADDRESSES, read_overrides, variable_of
from raftos.errors import InvalidInput, StartupError
from raftos_cli.common.base import Text
from raftos_cli.common.names import local_paths

VARIABLES = {
    "seeds": "RAFTOS_SEEDS",
    "service": "RAFTOS_SERVICE",
    "advertise": "RAFTOS_ADVERTISE",
    "listen": "RAFTOS_LISTEN",
    "secret_file": "RAFTOS_SECRET_FILE",
    "incarnation": "RAFTOS_INCARNATION",
    "cluster": "RAFTOS_CLUSTER",
    "restore_from": "RAFTOS_RESTORE_FROM",
    "restore_id": "RAFTOS_RESTORE_ID",
    "restore_passphrase_file": "RAFTOS_RESTORE_PASSPHRASE_FILE",
}
_OPTIONS = {
    "seeds": ("HOST,...", "The initial members, identical on each: join their cluster or bootstrap it."),
    "service": ("HOST", "With --seeds: a DNS name shared by all members, if any."),
    "advertise": (
        "HOST",
        "The host that other nodes connect to.  [default: as before; with --seeds, its seed or host name]",
    ),
    "listen": (
        "HOST",
        "With --seeds: the address to listen on.  [default: :4001 (IPv4 and IPv6), and 4002 for peers]",
    ),
    "secret_file": ("FILE", "With --seeds: the secret of the cluster, 32 bytes as hex."),
    "incarnation": ("ID", "With --seeds: an id that changes when the host is replaced, such as a pod's uid."),
    "cluster": ("C", "With --seeds: the name of the cluster to bootstrap.  [default: main]"),
    "restore_from": ("TARGET", "With --seeds: if all seeds are empty, bootstrap from a backup in TARGET."),
    "restore_id": ("ID", "With --restore-from: the backup.  [default: the newest complete one]"),
    "restore_passphrase_file": ("FILE", "With --restore-from: the passphrase of an encrypted TARGET."),
}
plaintext_option = click.option(
    "--plaintext",
    is_flag=True,
    envvar="RAFTOS_PLAINTEXT",
    help="Allow a member without a key to store an encrypted cluster's data.",
)


def seeds_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options in VARIABLES, `--bootstrap`, `--paused`, `--plaintext` and `--tasks` to a command."""
    command = click.option(
        "--bootstrap/--no-bootstrap",
        default=True,
        envvar="RAFTOS_BOOTSTRAP",
        show_envvar=True,
        help="With --seeds: whether empty seeds may create or restore a cluster.  [default: they may]",
    )(command)
    command = plaintext_option(command)
    command = click.option(
        "--paused",
        is_flag=True,
        envvar="RAFTOS_RESTORE_PAUSED",
        help="With --restore-from: start no task, trigger or service.",
    )(command)
    command = click.option(
        "--tasks/--no-tasks",
        default=None,
        envvar="RAFTOS_TASKS",
        show_envvar=True,
        help="Whether this node runs tasks.  [default: the previous setting, initially on]",
    )(command)
    for name, (metavar, text) in reversed(_OPTIONS.items()):
        option = f"--{name.replace('_', '-')}"
        complete = local_paths if metavar == "FILE" else None
        command = click.option(
            option, type=Text(), metavar=metavar, envvar=VARIABLES[name], help=text, shell_complete=complete
        )(command)
    return command


def restore_of(given: Mapping[str, str | None], *, has_seeds: bool, paused: bool) -> Restore | None:
    """Return the restore settings, or None without --restore-from. Raises InvalidInput."""
    backup_id = given["restore_id"] or None
    file = given["restore_passphrase_file"] or None
    if target := given["restore_from"]:
        if not has_seeds:
            raise InvalidInput("--restore-from needs --seeds; without them, use `raftos backup restore`")
        return Restore(target=target, backup_id=backup_id, passphrase_file=file, paused=paused)
    if backup_id or file or paused:
        raise InvalidInput("--restore-id, --restore-passphrase-file and --paused need --restore-from")
    return None


def start_of(
    folder: Path,
    name: str | None,
    tasks: bool | None,
    given: Mapping[str, str | None],
    restore: Restore | None = None,
    *,
    may_bootstrap: bool = True,
    plaintext: bool = False,
) -> str:
    """Validate the options and encode them as JSON for the daemon's `--start`. Raises InvalidInput."""
    if not given["secret_file"]:
        raise InvalidInput(
            "--seeds needs --secret-file FILE (or RAFTOS_SECRET_FILE), the same on all members; `openssl "
            "rand -hex 32` generates a secret"
        )
    if conflicts := [variable_of(setting) for setting in read_overrides() if setting in ADDRESSES]:
        raise InvalidInput(
            f"{conflicts[0]} cannot be combined with --seeds; use RAFTOS_LISTEN or RAFTOS_ADVERTISE"
        )
    listen = with_port(given["listen"] or "", API_PORT)
    port = _validate_address("listen", listen)
    seeds = _seeds_of(given, port)
    advertise = with_port(given["advertise"] or _own_host(seeds), port)
    _validate_address("advertise", advertise)
    if service := with_port(given["service"], port) if given["service"] else "":
        _validate_address("service", service)
    start = Start(
        folder=str(folder),
        name=name or _name_of(advertise),
        advertise=advertise,
        listen=listen,
        seeds=tuple(seeds),
        service=service,
        secret_file=str(Path(given["secret_file"]).absolute()),
        incarnation=given["incarnation"] or "",
        cluster=given["cluster"] or "main",
        tasks=tasks,
        restore=restore,
        may_bootstrap=may_bootstrap,
        plaintext=plaintext,
    )
    return msgspec.json.encode(start).decode()


def task_address_of(advertise: str | None) -> str | None:
    """Return the host of an agent's `--advertise`. Raises InvalidInput."""
    address = split_address(with_port(advertise, API_PORT))[0] if advertise else None
    if address is not None and not is_host(address):
        raise InvalidInput(f"--advertise {advertise!r} is not a host name or IP address")
    return address


def peer_seeds_of(given: Mapping[str, str | None]) -> str:
    """Return the peer addresses of the seeds, separated by commas."""
    return ",".join(map(next_port, _seeds_of(given, API_PORT)))


def _seeds_of(given: Mapping[str, str | None], port: int) -> list[str]:
    """Parse --seeds into distinct `host:port` addresses. Raises InvalidInput."""
    listed = [each.strip() for each in (given["seeds"] or "").split(",")]
    seeds = list(dict.fromkeys(with_port(each, port) for each in listed if each))
    for seed in seeds:
        _validate_address("seeds", seed)
    return seeds


def _validate_address(option: str, host: str) -> int:
    """Validate the `host:port` value of an option, and return the port. Raises InvalidInput."""
    source = f"--{option} (or {VARIABLES[option]})"
    try:
        name, port = split_address(host)
    except StartupError as error:
        raise InvalidInput(f"{source}: {error.message}") from None
    everywhere = option == "listen" and not name
    if (
        not (everywhere or re.fullmatch(r"[\w.-]+", name, re.ASCII) or _is_address(name))
        or not 0 < port < 65_535
    ):
        raise InvalidInput(f"{source}: {host!r} is not a valid host; write it like db1 or db1:4001")
    return port


def _own_host(seeds: list[str]) -> str:
    """Return the only seed that matches this host's name, or otherwise the host name."""
    own = socket.gethostname().lower()
    alike = [each for each in seeds if each.partition(":")[0].partition(".")[0] == own.partition(".")[0]]
    return alike[0] if len(alike) == 1 else own


def _name_of(advertise: str) -> str:
    """Derive a node name from the first label of a host name, or from a whole IP address."""
    host, _ = split_address(advertise)
    return host if _is_address(host) else host.partition(".")[0]


def _is_address(host: str) -> bool:
    try:
        return bool(ipaddress.ip_address(host))
    except ValueError:
        return False
