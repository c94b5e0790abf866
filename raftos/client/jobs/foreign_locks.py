"""Rejects a project whose versions are in a lock that raftos cannot install, and names its export."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from raftos.client.jobs.requirements import normalized, pins_of
from raftos.errors import InvalidInput

PDM_LOCK = "pdm.lock"
_REMEDIES = {
    PDM_LOCK: "run `pdm export -f pylock -o pylock.toml`",
    "Pipfile.lock": "run `pipenv requirements > requirements.txt`",
    "requirements.lock": "copy it to requirements.txt",
    "pixi.lock": "list its Python packages in requirements.txt",
    "conda-lock.yml": "list its Python packages in requirements.txt",
}


def reject_foreign_locks(root: Path, is_wanted: Callable[[str], bool]) -> None:
    """Raise InvalidInput if `root` has such a lock. `is_wanted` is false for one that is excluded."""
    named = {each.name: "copy it to pylock.toml" for each in sorted(root.glob("pylock.*.toml"))}
    for name, remedy in (_REMEDIES | named).items():
        if is_wanted(name):
            raise InvalidInput(
                f"a job cannot install the versions in {root / name}; {remedy}, or give --exclude {name} to "
                "run without them"
            )


def require_current_export(source: Path, requirements: str, pdm_lock: dict[str, Any]) -> None:
    """Raise InvalidInput if the requirements from `source` have other versions than PDM's parsed lock."""
    locked = {(normalized(each.get("name", "")), each.get("version")) for each in pdm_lock.get("package", ())}
    names = {name for name, _ in locked}
    for name, version in pins_of(requirements):
        if name in names and (name, version) not in locked:
            raise InvalidInput(
                f"{source} gives {name} {version}, but {PDM_LOCK} has another version; "
                f"{_REMEDIES[PDM_LOCK]}, or give --exclude {PDM_LOCK}"
            )
