"""Recursive listing in S3's key order.

A folder's entry name ends in `/`, so a depth-first walk in name order gives S3's order. A page seeks directly
to where the previous one ended: with `after` = `b/c/x`, the walk descends into `b/`, then `c/`, and lists the
names after `x`.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable

from raftos.errors import NotFound
from raftos.state.clock import wall_of
from raftos.state.domains.files.apply import decode_headers
from raftos.state.domains.files.attributes import folder_attributes
from raftos.state.domains.files.conditions import version_id
from raftos.state.domains.files.multipart_types import Found, FoundFiles, Walk
from raftos.state.domains.files.queries import in_one_transaction
from raftos.state.domains.files.tree import find, missing
from raftos.state.tally import enabled_level

_ENTRIES = f"""
SELECT e.name, e.id, lasting, {wall_of("made_ms")}, ifnull(c.bytes, 0), version,
    iif(?, time_ms, {wall_of("time_ms")}), lower(hex(ifnull(sha256, x''))), v.content, headers
FROM file_entries AS e LEFT JOIN file_folders AS f ON f.id = e.id
LEFT JOIN file_versions AS v ON v.file = e.id
    AND version = (SELECT max(version) FROM file_versions WHERE file = e.id)
LEFT JOIN file_contents AS c ON c.id = v.content
WHERE e.parent = ? AND e.name >= ? ORDER BY e.name
"""  # noqa: S608 - constants only
_FOLDER = f"""
SELECT id, lasting, {wall_of("made_ms")} FROM file_entries JOIN file_folders USING (id)
WHERE file_entries.parent = ? AND file_entries.name = ?
"""  # noqa: S608


@in_one_transaction
def walk(db: sqlite3.Connection, query: Walk) -> FoundFiles:
    """Return one page of a recursive folder listing."""
    return walk_visible(db, query, lambda _name: True)


def walk_visible(
    db: sqlite3.Connection, query: Walk, visible: Callable[[str], bool], *, in_cluster_time: bool = False
) -> FoundFiles:
    """Return one page of a recursive folder listing. The caller must have opened a transaction.

    An entry is skipped if `visible` returns False for its path relative to the listed folder.
    """
    spot = find(db, query.path)
    if spot.folder is None:
        raise NotFound(missing(query.path).message)
    walker = _Walker(db, query, visible, in_cluster_time)
    folder = spot.folder.number
    above, _, prefix = query.prefix.rpartition("/")
    base = f"{above}/" if "/" in query.prefix else ""
    lasting = made_ms = 0
    for part in base.split("/")[:-1]:
        row = db.execute(_FOLDER, (folder, f"{part}/")).fetchone()
        if row is None:
            return FoundFiles([], more=False)
        folder, lasting, made_ms = row
    if lasting and not prefix and base > query.after and visible(base):
        walker.add(_folder(base, made_ms))
    if query.after.startswith(base):
        walker.go(folder, base, prefix, query.after[len(base) :])
    elif query.after < base:
        walker.go(folder, base, prefix, "")
    more = len(walker.items) > query.limit
    return FoundFiles(walker.items[: query.limit], more, folder_attributes(db, spot.folder.number))


def _folder(name: str, made_ms: int) -> Found:
    """Return a folder's item in a listing."""
    return Found(name=name, size_bytes=0, version=0, modified_ms=made_ms, sha256="", headers={})


class _Walker:
    """Collects one page of a listing, plus one extra item that shows whether more follow."""

    def __init__(
        self, db: sqlite3.Connection, query: Walk, visible: Callable[[str], bool], in_cluster_time: bool
    ) -> None:
        self._in_cluster_time = in_cluster_time
        self._visible = visible
        self._db = db
        self._query = query
        self._level = enabled_level(db)
        self.items: list[Found] = []

    def add(self, found: Found) -> bool:
        """Append `found` to the page of results, and return whether another item should be collected."""
        self.items.append(found)
        return len(self.items) <= self._query.limit

    def go(self, folder: int, at: str, prefix: str, after: str) -> bool:
        """Add the entries of `folder` to the page of results; return False once the page is full.

        `at` is the path of `folder` relative to the top of the listing.
        """
        first, slash, rest = after.partition("/")
        # `passed` is the subfolder or file at which the previous page of the listing ended. It must not be
        # listed again, but a subfolder may still have unlisted contents.
        passed = first + slash
        for name, number, lasting, made_ms, *described, headers in self._db.execute(
            _ENTRIES, (self._in_cluster_time, folder, max(prefix, passed))
        ):
            if not name.startswith(prefix):
                break
            if not self._visible(at + name):
                continue
            if lasting is None:
                size_bytes, version, modified_ms, sha256, content = described
                found = Found(
                    name=at + name,
                    size_bytes=size_bytes,
                    version=version,
                    modified_ms=modified_ms,
                    sha256=sha256,
                    headers=decode_headers(headers),
                    version_id=version_id(version, content, self._level),
                )
                if name != passed and not self.add(found):
                    return False
                continue
            is_shown = name != passed and (lasting or not self._query.deep)
            if is_shown and not self.add(_folder(at + name, made_ms)):
                return False
            if self._query.deep and not self.go(number, at + name, "", rest if name == passed else ""):
                return False
        return True
