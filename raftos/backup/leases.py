"""Leases on a target, which need no file locks, no conditional writes and no shared clock.

A holder stores a marker and changes it periodically. One that changes is in use; one that stays the same for
`LEASE_S` is removed. A writer stores its own before it lists the others, so two never miss each other.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Protocol

from raftos.backup.results import TargetError
from raftos.common.textinput import WARNINGS
from raftos.errors import Conflict

LEASE_S = 60.0
RENEW_S = 5.0
LOCK = "lock"
READERS = "readers"
_ALL_BACKUPS = "all"
_PERMISSIONS = f"check that the credentials may delete the names that start with `{LOCK}` and `{READERS}`"


class Markers(Protocol):
    """The objects of a target that say everything by their name. Methods raise TargetError."""

    def mark(self, kind: str, label: str) -> None:
        """Create a marker, or change its stamp."""

    def unmark(self, kind: str, label: str) -> None: ...

    def markers(self, kind: str) -> dict[str, object]:
        """The stamp of each marker, by its label."""


def locked_error(target: Markers) -> Conflict:
    return Conflict(f"another backup or prune is writing to {target}; retry when it has finished")


def new_label(prefix: str) -> str:
    return f"{prefix}.{os.urandom(8).hex()}"


@contextmanager
def holding(
    target: Markers, kind: str, label: str, renew: Callable[[], None], requested_s: float | None = None
) -> Iterator[None]:
    """Keep renewing a lease that was stored now or at `requested_s`, and remove it at the end."""
    released = threading.Event()

    def keep_renewing() -> None:
        sent_s = requested_s or time.monotonic()
        while not released.wait(sent_s + RENEW_S - time.monotonic()):
            sent_s = time.monotonic()
            with suppress(TargetError):  # The next write reports a lease that has run out.
                renew()

    renewer = threading.Thread(target=keep_renewing, name="raftos-backup-lease", daemon=True)
    renewer.start()
    try:
        yield
    finally:
        released.set()
        renewer.join(LEASE_S)
        try:
            target.unmark(kind, label)
        except TargetError as error:
            text = "the lease was not released, so a later %s must wait and delete it: %s; %s"
            waiter = "backup" if kind == LOCK else "prune"
            logging.getLogger(WARNINGS).warning(text, waiter, error.message, _PERMISSIONS)


def wait_for_other_writers(target: Markers, own: str) -> None:
    """Raises Conflict if one is alive."""
    if any(_live(target, LOCK, lambda label: label != own)):
        raise locked_error(target)


@contextmanager
def reading(target: Markers, backup_id: str | None) -> Iterator[None]:
    """Keep prunes from deleting one backup, or any. A reader without write access goes unprotected."""
    label = new_label(backup_id or _ALL_BACKUPS)
    renew = partial(target.mark, READERS, label)
    with ExitStack() as stack:
        with suppress(TargetError):
            renew()
            stack.enter_context(holding(target, READERS, label, renew))
        yield


def being_read(target: Markers, backup_ids: Collection[str]) -> set[str]:
    """Those of the backups that have a live reader."""

    def covered_by(label: str) -> set[str]:
        return {each for each in backup_ids if label.partition(".")[0] in {each, _ALL_BACKUPS}}

    return {each for label in _live(target, READERS, covered_by) for each in covered_by(label)}


def _live(target: Markers, kind: str, matters: Callable[[str], object]) -> Iterator[str]:
    """Yield each lease that appears or is renewed, until the others were released or have expired."""
    first = {label: stamp for label, stamp in target.markers(kind).items() if matters(label)}
    unchanged = set(first)
    deadline = time.monotonic() + LEASE_S
    while unchanged and time.monotonic() < deadline:
        time.sleep(RENEW_S / 5)
        stamps = target.markers(kind)
        unchanged = {label for label in unchanged if label in stamps and stamps[label] == first[label]}
        yield from filter(matters, stamps.keys() - unchanged)
    for label in unchanged:
        try:
            target.unmark(kind, label)
        except TargetError as error:
            raise TargetError(f"an expired lease remains: {error.message}; {_PERMISSIONS}") from error
