"""Finds the current versions of the stored files that a job names. It reads only metadata."""

from __future__ import annotations

import asyncio
import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import wait
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from raftos.client.core import Core
from raftos.client.files.excludes import Excludes
from raftos.client.tasks.output import gather
from raftos.common.patterns import expand, literal_prefix
from raftos.errors import Conflict, InvalidInput, NotFound
from raftos.launcher.layout import StoredFile, StoredTable
from raftos.state.domains import files
from raftos.state.domains.files.attribute_types import is_link
from raftos.state.domains.files.conditions import content_of

SCHEME = "raftos://"
_CHECK_LOOP_S = 0.5
"""How soon a thread that waits for a listing notices that its client has been closed."""


def is_stored(given: object) -> bool:
    return isinstance(given, str) and given.startswith(SCHEME)


def path_of(url: str) -> str:
    """Return the path in the file store that a URL or a path names, as fsspec does. Raises InvalidInput."""
    path = url.removeprefix(SCHEME)
    if is_stored(url) and re.search("^[^/]*[@:]|[?&]token=", path):
        raise InvalidInput("write a stored input as raftos:///PATH, without a host or a token")
    return posixpath.normpath("/" + path.lstrip("/"))


class Match(NamedTuple):
    """A stored file, in the version that was listed."""

    stored: StoredFile
    version: int

    @property
    def path(self) -> str:
        return self.stored[0]

    @property
    def content(self) -> int:
        return self.stored[1]


class FilteredFolders(NamedTuple):
    """The listed folders of which the caller's grants may hide entries."""

    visible_names: Mapping[str, frozenset[str]] = {}
    """By the folder's path, with a trailing slash."""

    def may_hide(self, path: str) -> bool:
        """Whether a file may exist at this absolute path although no listing had it."""
        while path:
            path, _, name = path.rpartition("/")
            visible = self.visible_names.get(f"{path}/")
            if visible is not None:
                return name not in visible
        return False


class _Name(NamedTuple):
    name: str
    kind: str


class _Entry(NamedTuple):
    name: str
    kind: str
    found: files.Found | files.Opened


async def files_at(core: Core, path: str, excludes: Excludes) -> StoredTable:
    """Return a file, or all that is in a folder, under its last component. Raises InvalidInput, Denied."""
    top = posixpath.basename(path)
    try:
        return {top: _version_of(path, await core.query(files.Open(path), files.Opened))}
    except NotFound:
        raise InvalidInput(f"the input {SCHEME + path!r} does not exist") from None
    except Conflict:  # It is a folder, and the caller may read all of it.
        pass
    table: StoredTable = {top: (path, 0, "", False)}
    for found in (await walk(core, path, deep=True)).items:
        name = f"{top}/{found.name}"
        if _is_excluded(name, excludes):
            continue
        inner = f"{path}/{found.name}"
        is_folder = name.endswith("/")
        table[name.removesuffix("/")] = (inner, 0, "", False) if is_folder else _version_of(inner, found)
    return table


def has_folder(path: str, folder: str, excludes: Excludes) -> bool:
    """Whether `files_at` of a path includes this folder's files."""
    if not f"{folder}/".startswith(f"{path}/"):
        return False
    return not _is_excluded(f"{posixpath.basename(path)}{folder.removeprefix(path)}/", excludes)


async def files_matching(
    core: Core, pattern: str, excludes: Excludes, among: Sequence[str] | None = None
) -> tuple[dict[str, Match], FilteredFolders]:
    """Return the files that match, sorted, by their paths without the first slash, and what may hide others.

    With `among`, only those paths are looked up, and no folder is listed. Raises as `files_at`.
    """
    loop = asyncio.get_running_loop()
    visible_names: dict[str, frozenset[str]] = {}

    async def entries_of(folder: str) -> list[_Entry]:
        try:
            listed = await walk(core, folder.removesuffix("/") or "/", deep=False)
        except NotFound:  # A folder can vanish with its last file.
            return []
        entries = [_entry_of(found) for found in listed.items]
        if listed.is_filtered:
            visible_names[folder] = frozenset(entry.name for entry in entries)
        return entries

    def list_folder(folder: str) -> list[_Entry]:
        listing = asyncio.run_coroutine_threadsafe(entries_of(folder), loop)
        while not wait([listing], _CHECK_LOOP_S).done:
            if listing.cancelled() or not loop.is_running():
                raise Conflict("the client was closed")
        return listing.result()

    if pattern.endswith("/"):
        raise InvalidInput(f"{pattern!r} matches only folders; for their files, write {pattern + '*'!r}")
    pattern = path_of(pattern)
    base = _base_of(pattern)
    lister = list_folder if among is None else (await _tree_of(core, among)).__getitem__
    matches = await asyncio.to_thread(expand, base, pattern.removeprefix(base), lister, dot_files=True)
    by_name = {
        path[1:]: Match(_version_of(path, entry.found), entry.found.version)
        for path, entry in matches.items()
        if entry.kind == "file" and not _is_excluded(path[1:], excludes)
    }
    return by_name, FilteredFolders(visible_names)


def paths_matching(pattern: str, paths: Iterable[str]) -> set[str]:
    """Return those of these absolute paths that a pattern would match, if they were files."""
    tree = defaultdict[str, set[_Name]](set)
    for path in paths:
        kind = "file"
        rest = path
        while rest:
            rest, _, name = rest.rpartition("/")
            tree[f"{rest}/"].add(_Name(name, kind))
            kind = "folder"
    pattern = path_of(pattern)
    base = _base_of(pattern)
    matches = expand(base, pattern.removeprefix(base), tree.__getitem__, dot_files=True)
    return {path for path, each in matches.items() if each.kind == "file"}


def _base_of(pattern: str) -> str:
    """Return the folder above an absolute pattern's first wildcard, with a trailing slash."""
    return literal_prefix(pattern).rpartition("/")[0] + "/"


async def _tree_of(core: Core, paths: Sequence[str]) -> defaultdict[str, list[_Entry]]:
    """Return the listings of the folders, as if these were the only files."""

    async def add(path: str) -> None:
        with suppress(NotFound, Conflict):  # It is gone, or is a folder now.
            opened = await core.query(files.Open(path), files.Opened)
            kind = "file"
            while path:
                path, _, name = path.rpartition("/")
                tree[f"{path}/"].append(_Entry(name, kind, opened))
                if len(tree[f"{path}/"]) > 1:  # Its ancestors were added before.
                    return
                kind = "folder"

    tree = defaultdict[str, list[_Entry]](list)
    await gather(map(add, paths))
    return tree


def _entry_of(found: files.Found) -> _Entry:
    return _Entry(found.name.removesuffix("/"), "folder" if found.name.endswith("/") else "file", found)


async def walk(core: Core, folder: str, *, deep: bool) -> files.FoundFiles:
    """List a folder's entries with their headers, as one page. Raises NotFound."""
    listed: list[files.Found] = []
    is_filtered = False
    while True:
        after = listed[-1].name if listed else ""
        page = await core.query(files.Walk(folder, after=after, deep=deep), files.FoundFiles)
        listed += page.items
        is_filtered = is_filtered or page.is_filtered
        if not page.more:
            return replace(page, items=listed, is_filtered=is_filtered)


def _is_excluded(name: str, excludes: Excludes) -> bool:
    """Whether a name, or a folder above it, is excluded. A folder's name ends in a slash."""
    folders = (name[:at] for at, character in enumerate(name) if character == "/")
    if any(excludes.match(f"/{folder}", is_folder=True) for folder in folders):
        return True
    return not name.endswith("/") and excludes.match(f"/{name}", is_folder=False)


def _version_of(path: str, found: files.Found | files.Opened) -> StoredFile:
    if is_link(found.headers, found.size_bytes):
        raise InvalidInput(f"the input {path!r} is a symbolic link; name its target, or use --exclude")
    mode = files.Attributes.from_headers(found.headers).mode or 0
    return (path, content_of(found.version_id), found.sha256, bool(mode & 0o100))
