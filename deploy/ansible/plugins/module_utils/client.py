"""Calls the cluster from a member's host, through the command line and with that member's secret."""

import json
import subprocess
from pathlib import Path

from .model import BUILDS_DIR, Environment, Json
from .system import run
from .unit import Unit

PROGRAMS = (f"{BUILDS_DIR}/current/bin/raftos", "/opt/raftos/bin/raftos")
"""The second one is that of a host which is not adopted yet."""


def find_program() -> str | None:
    return next((each for each in PROGRAMS if Path(each).exists()), None)


def call(
    *arguments: str, environment: Environment | None = None, check: bool = True
) -> subprocess.CompletedProcess[str]:
    """Run `raftos` with JSON output."""
    names = ("RAFTOS_SEEDS", "RAFTOS_LISTEN", "RAFTOS_SECRET_FILE")
    variables = {name: value for name, value in Unit("member").variables.items() if name in names}
    variables["RAFTOS_HOME"] = "/run/raftos-ansible"  # Ignore root's own contexts.
    variables |= environment or {}
    return run(find_program() or "raftos", *arguments, "-o", "json", environment=variables, check=check)


def query(*arguments: str) -> Json:
    return dict(json.loads(call(*arguments).stdout))


def fetch_status() -> Json | None:
    """Return the cluster's status, or None if no member responds to this host's secret."""
    done = call("status", check=False)
    return None if done.returncode else dict(json.loads(done.stdout))
