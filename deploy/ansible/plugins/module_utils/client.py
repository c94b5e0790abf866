"""Calls the cluster from a member's host, through the command line and with that member's secret."""

import json
import subprocess
import time

from .builds import find_program
from .model import Environment, Json
from .system import POLL_S, run
from .unit import Unit

EXIT_CONFLICT = 4
EXIT_UNAVAILABLE = 5
STATUS_ATTEMPTS = 3
"""Enough to outlast an election, and to see a daemon crash again."""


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


def settled_status() -> Json | None:
    """Like `fetch_status`, but wait briefly for a leader."""
    for _ in range(STATUS_ATTEMPTS):
        status = fetch_status()
        if status and status["leader"]:
            break
        time.sleep(POLL_S)
    return status
