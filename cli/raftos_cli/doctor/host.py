"""Checks of the host on which the command runs. None needs a cluster."""

from __future__ import annotations

import importlib
import platform
import shutil
import sys
from collections.abc import Iterator

from raftos.common.home import home
from raftos.common.system import TRUST_STORE_REMEDY, describe_missing_module, has_trust_store
from raftos.errors import StartupError
from raftos_cli.common.sizes import readable_size
from raftos_cli.doctor.finding import Finding

MIN_FREE_BYTES = 1 << 30
PROGRAMS = {
    "git": ("`--project` in a repository", "git"),
    "ssh": ("`session ssh`", "openssh-client"),
    "fusermount3": ("`fs mount`", "fuse3"),
    "tmux": ("shell sessions on this host", "tmux"),
    "podman": ("containers on this host", "podman"),
    "haproxy": ("`gateway run`", "haproxy"),
}
"""Program -> what needs it, and its Debian package. The first two also apply outside Linux."""
CGROUP_REMEDY = "outside containers, run the daemon with the systemd unit in deploy/, which has Delegate=yes"


def check_host() -> Iterator[Finding]:
    """Yield findings about this host's Python, programs, cgroups and free disk space."""
    yield from _python()
    for program, (purpose, package) in list(PROGRAMS.items())[: None if sys.platform == "linux" else 2]:
        if not shutil.which(program):
            yield Finding("note", program, f"not installed; it is needed for {purpose}", f"install {package}")
    yield from _cgroups()
    folder = next(each for each in (home().absolute(), *home().absolute().parents) if each.exists())
    free_bytes = shutil.disk_usage(folder).free
    text = f"{readable_size(free_bytes)} free in {folder}"
    if free_bytes < MIN_FREE_BYTES:
        yield Finding("problem", "local disk", text, "free some space, or set RAFTOS_HOME to another disk")
    else:
        yield Finding("ok", "local disk", text)


def _python() -> Iterator[Finding]:
    """Yield findings about this Python's modules, its SQLite and the CA certificates."""
    try:
        for module in ("ssl", "zlib", "ctypes", "sqlite3"):
            importlib.import_module(module)
        from raftos.common.sqlite_features import require_sqlite, sqlite_warning

        require_sqlite()
        problem = sqlite_warning()
    except ImportError as error:
        problem = describe_missing_module(error) or f"{error}; use a distribution's Python"
    except StartupError as error:
        problem = error.message
    if problem:
        text, _, remedy = problem.partition("; ")
        yield Finding("problem", "Python", text, remedy)
        return
    yield Finding("ok", "Python", f"version {platform.python_version()}")
    if sys.platform == "linux" and not has_trust_store():
        yield Finding(
            "note", "CA certificates", "none found, so servers cannot be verified", TRUST_STORE_REMEDY
        )


def _cgroups() -> Iterator[Finding]:
    """Yield whether a daemon started from this shell could enforce resource limits."""
    if sys.platform == "linux":
        from raftos.agent.supervisor import cgroup_v1, containment

        own = containment.delegated_controllers(containment.writable_cgroup())
        if missing := sorted({"cpu", "memory", "pids"}.difference(own, cgroup_v1.writable_groups())):
            text = f"a daemon started from this shell could not limit {', '.join(missing)}"
            yield Finding("note", "cgroups", text, CGROUP_REMEDY)
        else:
            yield Finding("ok", "cgroups", "a daemon started from this shell can enforce limits")
    else:
        yield from ()  # For type checkers, which otherwise see no generator on other systems.
