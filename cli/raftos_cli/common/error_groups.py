"""Turns the failure of a task group into one error that the CLI can report."""

from __future__ import annotations

from raftos.errors import RaftosError


def first_error(group: ExceptionGroup[Exception]) -> Exception:
    """Return the group's first RaftosError. A group that holds any other error is a bug, and stays whole.

    `except*` cannot do this: before Python 3.11.4, it wraps what its clause raises in a new group.
    """
    _, unexpected = group.split(RaftosError)
    if unexpected is not None:
        return group
    error = group.exceptions[0]
    return first_error(error) if isinstance(error, ExceptionGroup) else error
