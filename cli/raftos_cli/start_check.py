"""`raftos start --check`: reports invalid settings and unknown variables, and starts nothing."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping

import msgspec

from raftos.config import AgentConfig, Config
from raftos.config.env import read_overrides, variables_of
from raftos.errors import InvalidInput, RaftosError
from raftos.host.home import Home
from raftos_cli.common.base import Invocation
from raftos_cli.seed_options import VARIABLES, restore_of, start_of, task_address_of

COMMON_VARIABLES = frozenset(
    {
        "RAFTOS_ADVERTISE",
        "RAFTOS_BACKUP_PASSPHRASE",
        "RAFTOS_CONTEXT",
        "RAFTOS_DATA_DIR",
        "RAFTOS_ENDPOINTS",
        "RAFTOS_HOME",
        "RAFTOS_NAME",
        "RAFTOS_SECRET_FILE",
        "RAFTOS_SEEDS",
        "RAFTOS_TOKEN",
        "RAFTOS_TOKEN_FILE",
        "RAFTOS_USER",
    }
)
"""Those of the options that every node has, and of the client with which it joins."""
MEMBER_VARIABLES = frozenset(
    {
        *VARIABLES.values(),
        "RAFTOS_BOOTSTRAP",
        "RAFTOS_RESTORE_PAUSED",
        "RAFTOS_TASKS",
    }
)


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `raftos start` that decide a node's settings."""

    is_agent: bool
    has_seeds: bool
    name: str | None
    tasks: bool | None
    paused: bool


def report_settings(run: Invocation, home: Home, options: Options, place: Mapping[str, str | None]) -> int:
    """Print the first invalid setting and all unknown variables. Returns the exit code."""
    is_agent = options.is_agent or (not options.has_seeds and home.agent() is not None)
    errors = []
    try:
        _check(home, options, place, is_agent=is_agent)
    except RaftosError as error:
        errors.append(error.message)
    except OSError as error:
        errors.append(f"{error}; run the check as the daemon's user")
    unknown = _unknown_variables(is_agent=is_agent)
    kind = "an agent" if is_agent else "a member"
    problems = [*errors, *(f"{name} is not a setting of {kind}" for name in unknown)]
    run.output.record(
        {"valid": not problems, "errors": errors, "unknown": unknown},
        "invalid" if problems else "valid",
        lambda: "\n".join(problems) or "The settings are valid.",
    )
    return RaftosError.exit_code if problems else 0


def _check(home: Home, options: Options, place: Mapping[str, str | None], *, is_agent: bool) -> None:
    """Validate the settings that this start would use, in a subprocess. Raises RaftosError, OSError."""
    read_overrides()
    restore = restore_of(place, has_seeds=options.has_seeds, paused=options.paused)
    if is_agent:
        home.require_no_member()
        task_address_of(place["advertise"])
        source = ["--agent", str(home.folder)]
    elif options.has_seeds:
        start = start_of(home.folder, options.name, options.tasks, place, restore)
        source = ["--start", start]
    elif home.config_file.exists():
        source = ["--config", str(home.config_file)]
        if options.tasks is not None:
            source.append("--tasks" if options.tasks else "--no-tasks")
    else:
        raise InvalidInput(f"{home.folder} contains no node to check; give --seeds or --agent")
    command = [sys.executable, "-P", "-m", "raftos.node.settings_check", *source]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise InvalidInput(done.stderr.strip() or f"the check exited with code {done.returncode}")


def _unknown_variables(*, is_agent: bool) -> list[str]:
    """Return the `RAFTOS_` environment variables that this kind of node does not read."""
    own = variables_of(AgentConfig) if is_agent else variables_of(Config) | MEMBER_VARIABLES
    given = {name for name in os.environ if name.startswith("RAFTOS_")}
    return sorted(given - own - COMMON_VARIABLES)
