"""Decides which files a trigger with `watch` must check after some events."""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Iterable

import msgspec

from raftos.common.patterns import GLOBSTAR, literal_folder, name_matcher
from raftos.member.policy.events import Event
from raftos.state.domains.access import CHANGES
from raftos.state.domains.access.policies import grants_of
from raftos.state.domains.triggers.records import TriggerRecord
from raftos.state.domains.triggers.types import ALL_FILES, TriggerSource
from raftos.state.domains.triggers.watches import encode_changes
from raftos.state.tally import enabled_level, stored_value

WATCHED_EVENTS = frozenset({"files.written", "files.moved", "files.made", "files.removed"})
CHECK_ALL_MS = 3_600_000
"""Bounds the delay of what no event announces, such as a deleted result or a new version of a secret."""
_DIGEST_BYTES = 8
"""A collision only delays a check by `CHECK_ALL_MS`."""


class GrantDigests:
    """The digests of owners' grants. They are computed again only after a change of access."""

    def __init__(self) -> None:
        self._as_of: tuple[int, int] | None = None
        self._by_principal: dict[str, str] = {}

    def refresh(self, db: sqlite3.Connection) -> None:
        """Drop the digests if access has changed. The built-in policies also depend on the feature level."""
        as_of = stored_value(db, CHANGES), enabled_level(db)
        if as_of != self._as_of:
            self._as_of = as_of
            self._by_principal.clear()

    def of(self, db: sqlite3.Connection, principal: str) -> str:
        if principal not in self._by_principal:
            grants = grants_of(db, principal)
            encoded = msgspec.json.encode((grants.restricted, grants.read, grants.write))
            self._by_principal[principal] = hashlib.blake2b(encoded, digest_size=_DIGEST_BYTES).hexdigest()
        return self._by_principal[principal]


def watched_paths(source: TriggerSource) -> list[str]:
    """Return the files and folders whose changes matter."""
    return [literal_folder(source.watch), *source.watch_inputs]


def _overlap(one: str, other: str) -> bool:
    """Whether two paths are equal, or one is inside the other."""
    shorter, longer = sorted((one.rstrip("/") + "/", other.rstrip("/") + "/"), key=len)
    return longer.startswith(shorter)


def changes_of(record: TriggerRecord, events: Iterable[Event]) -> str | None:
    """Return the data of the occurrence for these events; None if they change nothing."""
    source = record.settings.source
    folder = literal_folder(source.watch)
    matches = name_matcher(source.watch.rpartition("/")[2].replace(GLOBSTAR, "*"))
    paths: set[str] = set()
    for event in events:
        subjects = [event["path"], event["to"]] if "to" in event else [event["path"]]
        if any(_overlap(subject, shared) for subject in subjects for shared in source.watch_inputs):
            return ALL_FILES
        # A deleted input keeps its results, so its deletion can only end a failure.
        if event["type"] == "files.removed" and not record.failed:
            continue
        inside = [subject for subject in subjects if _overlap(subject, folder)]
        if inside and (event["type"] == "files.made" or event.get("kind") == "folder"):
            return ALL_FILES
        paths.update(subject for subject in inside if matches(subject.rpartition("/")[2]))
    return encode_changes(paths) if paths else None
