"""Validates a node's settings with the daemon's own rules, without writing a file or opening a connection.

`raftos start --check` runs this module as a process, because the command line does not import the daemon.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

import msgspec

from raftos.agent.accounts import default_uid_base
from raftos.config import AgentConfig, Config, Start, load, validate
from raftos.config.env import apply_overrides
from raftos.encryption.key_source import configured_source
from raftos.errors import RaftosError
from raftos.host.home import Home
from raftos.node.bootstrap.folder import Folder
from raftos.node.directory import read_secrets
from raftos.node.local_agent import check_task_settings
from raftos.node.member_tls import MemberTls


def check_seed_member(start: Start) -> None:
    """Check a member that has seeds. An empty or locked directory has the defaults. Raises RaftosError."""
    folder = Folder(start)
    saved = load(folder.config_file) if folder.config_file.exists() else folder.empty_config()
    _check_member(validate(folder.effective(folder.with_options(saved))))


def check_saved_member(file: Path, *, tasks: bool | None) -> None:
    """Check a member from `init` or `join`. Raises RaftosError."""
    config = load(file)
    if tasks is not None:
        config = msgspec.structs.replace(config, tasks=tasks)
    _check_member(apply_overrides(config))


def check_agent(home: Home) -> None:
    """Check an agent, which need not have joined. Raises RaftosError."""
    saved = home.agent() or AgentConfig(
        cluster="",
        member_id="",
        name="",
        data_dir=str(home.data),
        endpoints=(),
        token="",
        task_uid_base=default_uid_base(None),
    )
    config = apply_overrides(saved)
    _check_key_source(config)
    check_task_settings(config)


def _check_member(config: Config) -> None:
    """Check a member's secret, certificates, key file and task settings. Raises RaftosError."""
    secrets = read_secrets(Path(config.secret_file))
    if config.tls:
        MemberTls(config, secrets)
    _check_key_source(config)
    check_task_settings(config)  # The daemon checks them even if it runs no tasks.


def _check_key_source(config: Config | AgentConfig) -> None:
    """Check that the file of the encryption key is readable, if one is configured."""
    source = configured_source(config)
    if source and source.file:  # A key command could have side effects.
        source.read()


def main() -> None:
    """Exit 1 with the first problem on stderr, if there is one."""
    parser = argparse.ArgumentParser()
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("--start")
    source.add_argument("--config", type=Path)
    source.add_argument("--agent", type=Path)
    parser.add_argument("--tasks", action=argparse.BooleanOptionalAction)
    options = parser.parse_args()
    try:
        if options.start:
            check_seed_member(msgspec.json.decode(options.start, type=Start))
        elif options.config:
            check_saved_member(options.config, tasks=options.tasks)
        else:
            check_agent(Home(options.agent))
    except RaftosError as error:
        sys.exit(error.message)
    except OSError as error:
        sys.exit(f"{error}; run the check as the daemon's user")


if __name__ == "__main__":
    main()
