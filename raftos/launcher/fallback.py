"""Departures from a Poetry project's lock. They keep projects running that version 0.4 ran without it."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

from raftos.launcher.environment import SITE_VARIABLE

PROBE_S = 60


def add_node_libraries(site: Path) -> None:
    """Make the node's libraries importable after the locked ones, if the job has the same Python version."""
    import pkgutil

    site.mkdir(exist_ok=True)
    (site / "_raftos_node.py").write_bytes(pkgutil.get_data(__package__, "node_libraries.py") or b"")
    (site / "raftos-node.pth").write_text(
        f"import sys; sys.version_info[:2] == {sys.version_info[:2]} and "
        f"sys.meta_path.append(__import__('_raftos_node').NodeLibraries({_paths_of(sys.executable)!a}))\n"
    )
    os.environ[SITE_VARIABLE] = str(site)


def differences(requirements: str, python: str) -> str:
    """Name the locked libraries that this Python has in another version, or not at all."""
    from importlib.metadata import distributions

    paths = _paths_of(python)
    locked = dict[str, list[str]]()
    named = []
    for name, version in re.findall(r"(?m)^([\w.-]+)(?:\[.*?\])?==(\S+)", requirements):
        locked.setdefault(name, []).append(version)
    for name, versions in locked.items():
        found = next((each.version for each in distributions(name=name, path=paths)), "is missing")
        if found not in versions:
            named.append(f"{name} {found} (locked: {' or '.join(versions)})")
    return ", ".join(named) or "none"


def _paths_of(python: str) -> list[str]:
    command = [python, "-I", "-c", "import json, sys; print(json.dumps(sys.path))"]
    printed = subprocess.run(command, capture_output=True, timeout=PROBE_S, check=False).stdout
    return list(json.loads(printed.splitlines()[-1])) if printed else []
