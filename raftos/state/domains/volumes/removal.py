"""Keeps the removal of a node from abandoning its volumes, which no replica or backup holds."""

from __future__ import annotations

from collections.abc import Iterable

from raftos.errors import Conflict
from raftos.state.domains.volumes.types import Volume


def volumes_on(node: str, volumes: Iterable[Volume]) -> str:
    """Name those of the volumes that are on a node."""
    return ", ".join(each.name for each in volumes if each.node == node and each.state != "removing")


def require_no_volumes(node: str, volumes: Iterable[Volume]) -> None:
    """Raise Conflict if any of the volumes is on a node."""
    if stranded := volumes_on(node, volumes):
        raise Conflict(
            f"these volumes exist only on {node}: {stranded}; move them with `raftos volume move`, delete "
            "them with `raftos volume rm`, or abandon them with --force"
        )
