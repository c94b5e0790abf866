"""Runs inside a job: imports from the node what a Poetry project's lock does not have, with a warning."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

STARTUP_HOOKS = {"sitecustomize", "usercustomize"}
"""Python itself looks for these, and Debian's Python has the first. No lock would name them."""


class NodeLibraries:
    """The last finder of `sys.meta_path`. `paths` are those of the node's Python."""

    def __init__(self, paths: list[str]) -> None:
        self._paths = paths

    def find_spec(self, name: str, path: object = None, _target: object = None) -> ModuleSpec | None:
        if path is not None or not (found := PathFinder.find_spec(name, self._paths)):
            return None
        if name not in STARTUP_HOOKS:
            sys.stderr.write(
                f"raftos-job: warning: {name} is not in poetry.lock, so it comes from the node\n"
            )
        return found

    def find_distributions(self, context: Any = None) -> Iterable[object]:
        """Lets a library look up its own version."""
        if context is None or not context.name:
            return ()
        return PathFinder.find_distributions(type(context)(name=context.name, path=self._paths))
