"""Chooses the dev cluster that a command acts on."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftos.client import contexts
from raftos.dev.place import DEFAULT, NAME, Place
from raftos_cli.common.base import Invocation

if TYPE_CHECKING:
    from raftos.dev.cluster import DevCluster


def place_of(run: Invocation) -> Place:
    """The cluster named by --context, else the current context's if that is a dev cluster, else `dev`."""
    if run.context is not None:
        return Place(run.context)
    name = contexts.current(contexts.load())
    return Place(name if name and NAME.fullmatch(name) and Place(name).pointer.exists() else DEFAULT)


@contextmanager
def locked_cluster(run: Invocation, *, half_made: bool = False) -> Iterator[DevCluster]:
    """Lock and yield the dev cluster that this invocation acts on. Raises NotFound, Conflict."""
    place = place_of(run)
    with place.exclusively(run.output.say):
        yield place.current(half_made=half_made)
