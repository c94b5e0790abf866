"""The options and results of a sync."""

from __future__ import annotations

from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from raftos.client.files.excludes import Excludes
from raftos.errors import InvalidInput

Direction = Literal["up", "down", "both"]
Side = Literal["local", "stored"]
Action = Literal["create", "send", "update", "delete"]


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of `AsyncFiles.sync`. Raises InvalidInput."""

    local: Path
    remote: str
    excludes: Excludes
    down: bool
    both: bool
    delete: bool
    links: bool
    update: bool
    force: bool
    max_delete: int | None
    trash: bool = True
    dry_run: bool = False

    def __post_init__(self) -> None:
        if self.max_delete is not None and self.max_delete < 0:
            raise InvalidInput("`max_delete` must be at least 0, or None for no limit")
        if self.both and (self.down or self.update):
            raise InvalidInput(
                "`down` and `update` are for one-way syncs, and cannot be combined with `both`"
            )

    @property
    def direction(self) -> Direction:
        if self.both:
            return "both"
        return "down" if self.down else "up"


class LocalEvent(NamedTuple):
    """A watched entry's change. `is_modified` is false if the entry was created, deleted or renamed."""

    name: str
    is_modified: bool


class Skipped(msgspec.Struct, frozen=True):
    """An entry that was neither copied nor deleted, by its full path."""

    path: str
    reason: str


class Change(msgspec.Struct, frozen=True):
    """A planned change to one side. `path` is relative, and a folder's ends in `/`.

    `update` sets only attributes.
    """

    action: Action
    path: str
    side: Side = "stored"


class ConflictCopy(msgspec.Struct, frozen=True):
    """Both sides changed `path`, so the local version is now `copy`. Both paths are relative."""

    path: str
    copy: str


class Synced(msgspec.Struct, frozen=True):
    """Counts of sent, unchanged and deleted files, the bytes transferred, and skipped entries.

    `sent` counts the transfers in either direction, and `received` the downloads among them.
    `updated` counts the unchanged files that got another mode or time. Only a dry run lists `changes`.
    `newer` counts the files that `update` kept, and `vanished` lists those deleted from the source
    during the sync.
    `over_limit` counts the files and folders that were not deleted because of `max_delete`.
    `skipped` includes the files that a one-way sync kept because they changed in the destination.
    `recorded` is false if `RAFTOS_HOME` is not writable, so that every one-way sync is a first sync.
    `trash` has the local directories with the files that this sync replaced or deleted.
    """

    sent: int
    same: int
    deleted: int
    sent_bytes: int
    skipped: tuple[Skipped, ...] = ()
    updated: int = 0
    changes: tuple[Change, ...] = ()
    newer: int = 0
    vanished: tuple[str, ...] = ()
    over_limit: int = 0
    received: int = 0
    conflicts: tuple[ConflictCopy, ...] = ()
    recorded: bool = True
    trash: tuple[str, ...] = ()
