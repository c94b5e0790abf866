"""`raftos encryption`: encryption at rest of this host's node."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import click

from raftos.encryption import convert, fscrypt
from raftos.encryption.key_source import source_of
from raftos.encryption.storage import NodeStorage
from raftos.errors import NotFound
from raftos.host.home import CONFIG
from raftos.host.retained import FORMER_CONFIG
from raftos_cli.common.base import Group, Invocation, pass_invocation
from raftos_cli.common.output import Column, print_table
from raftos_cli.start import default_folder
from raftos_cli.status import encryption_of, fetch_status

encryption = Group(
    "encryption",
    help="Encrypt a node's data on disk.",
    examples="""
        raftos encryption enable --key-file /run/keys/raftos
        raftos encryption status
    """,
)


def node_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --data-dir and --config, which select this host's node, to a command."""
    path = click.Path(path_type=Path)
    config = click.option("--config", metavar="FILE", type=path, help="The node's configuration file.")
    text = "Data directory.  [default: member/ in RAFTOS_HOME]"
    data_dir = click.option("--data-dir", metavar="D", envvar="RAFTOS_DATA_DIR", type=path, help=text)
    return data_dir(config(command))


def _config_file(data_dir: Path | None, config: Path | None) -> Path:
    """Return the configuration file of the selected node. Raises NotFound."""
    file = config or (data_dir or default_folder()) / CONFIG
    if not os.path.lexists(file):
        if config is None and (former := file.with_name(FORMER_CONFIG)).exists():
            return former  # Its rejoin is not finished.
        raise NotFound(
            f"there is no {file}; name the node with --data-dir, or set RAFTOS_ENCRYPTION_KEY_FILE when you "
            "create a new one"
        )
    return file


file_option = partial(click.option, type=click.Path(readable=False), metavar="FILE")


@encryption.command(
    "enable",
    examples="""
        raftos encryption enable --key-file /run/keys/raftos
        raftos encryption enable --new-data-key
    """,
)
@file_option("--key-file", help="A file with the key: 32 bytes as hex or base64.")
@click.option("--key-command", metavar="COMMAND", help="A shell command that prints the key.")
@click.option("--new-data-key", is_flag=True, help="Re-encrypt an encrypted node with a new data key.")
@node_options
@pass_invocation
def enable(
    run: Invocation,
    key_file: str | None,
    key_command: str | None,
    new_data_key: bool,
    data_dir: Path | None,
    config: Path | None,
) -> None:
    """Encrypt the stopped member or agent on this host.

    Needs ext4 or F2FS with the `encrypt` feature, and space for a second copy of the data. Repeat an
    interrupted conversion to resume it. Convert one member at a time.
    """
    from raftos.agent.job_directories import release_all

    source = source_of(key_file, key_command)
    done = convert.enable(
        _config_file(data_dir, config),
        source,
        new_data_key=new_data_key,
        release_jobs=lambda work: release_all(work.parent, work),
    )
    run.output.data(done, lambda: None)
    run.output.say(f"{done.data_dir} is {'now' if done.changed else 'already'} encrypted.")
    if done.changed and not new_data_key:
        run.output.say("Freed disk blocks keep the old plaintext until they are overwritten or trimmed.")
    for warning in done.warnings:
        run.output.warn(warning)


@encryption.command("rotate", examples="raftos encryption rotate --new-key-file /run/keys/raftos-2")
@file_option("--new-key-file", help="A file with the new key.")
@click.option("--new-key-command", metavar="COMMAND", help="A shell command that prints the new key.")
@file_option("--key-file", help="A file with the current key, if it has moved.")
@click.option("--key-command", metavar="COMMAND", help="A shell command that prints the current key.")
@node_options
@pass_invocation
def rotate(
    run: Invocation,
    new_key_file: str | None,
    new_key_command: str | None,
    key_file: str | None,
    key_command: str | None,
    data_dir: Path | None,
    config: Path | None,
) -> None:
    """Wrap this node's data key under a new key, without a restart."""
    if (new := source_of(new_key_file, new_key_command)) is None:
        raise click.UsageError("give --new-key-file or --new-key-command")
    storage = NodeStorage.of(_config_file(data_dir, config), source_of(key_file, key_command))
    convert.rotate(storage, new)
    run.output.data({"data_dir": str(storage.data)}, lambda: None)
    run.output.say(
        f"{storage.data} is now unlocked by {new}. If a setting or variable names the old key, change it "
        "before the next start."
    )


@encryption.command(
    "status",
    examples="""
        raftos encryption status
        raftos encryption status --local
    """,
)
@click.option("--local", is_flag=True, help="Inspect this host's directory; needs no cluster or key.")
@node_options
@pass_invocation
def status(run: Invocation, local: bool, data_dir: Path | None, config: Path | None) -> None:
    """Show which nodes are encrypted, and whether that is required.

    With --local, --data-dir or --config, prints unencrypted, converting, locked or unlocked.
    """
    origin = click.get_current_context().get_parameter_source("data_dir")
    if local or config or origin is click.core.ParameterSource.COMMANDLINE:
        storage = NodeStorage.of(_config_file(data_dir, config))
        state = _state_of(storage)
        run.output.data({"data_dir": str(storage.data), "state": state}, lambda: state)
        return
    value, error = fetch_status(run)
    if error is not None:
        raise error
    items = [{field: node[field] for field in ("name", "role", "encrypted")} for node in value["nodes"]]
    columns = [Column("NODE", wraps=True), Column("ROLE"), Column("ENCRYPTED")]
    rows = [[node["name"], node["role"], encryption_of(node)] for node in items]
    is_required = value["encryption_required"]
    run.output.data({"items": items, "required": is_required}, lambda: print_table(columns, rows))
    if is_required:
        run.output.say("Encryption is required: a member without a key needs --plaintext.")


def _state_of(storage: NodeStorage) -> str:
    """Return whether a node's data is unencrypted, converting, locked or unlocked."""
    if (keyring := storage.keyring()) and keyring.converting:
        return "converting"
    if fscrypt.key_id_of(storage.data) is None:
        return "unencrypted"
    return "locked" if fscrypt.is_locked(storage.data) else "unlocked"
