"""Normalization, glob expansion and completion of remote paths."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from raftos.errors import Conflict, InvalidInput, NotFound
from raftos_cli.common.names import MAX_COMPLETIONS, from_cluster

if TYPE_CHECKING:
    from raftos.client import Client

_MAGIC = re.compile(r"[*?\[]")


def remote(text: str) -> str:
    """Normalize a remote path: `docs/` becomes `/docs`."""
    return "/" + text.strip("/") if text.strip("/") else "/"


def name_of(path: str) -> str:
    """Return the last component of a path."""
    return path.rstrip("/").rpartition("/")[2]


def matching(client: Client, texts: tuple[str, ...], *, with_deleted: bool = False) -> list[str]:
    """Expand glob patterns. An existing path, or a pattern's existing leading folders, are literal.

    With `with_deleted`, a deleted file or folder that is still retained counts as existing.
    """
    found: list[str] = []
    for path in map(remote, texts):
        if not _MAGIC.search(path) or _exists(client, path, with_deleted):
            found.append(path)
            continue
        parent = path.rpartition("/")[0]
        while parent and not _exists(client, parent):
            parent = parent.rpartition("/")[0]
        found += sorted(set(_matching(client, parent, path[len(parent) + 1 :].split("/")))) or [path]
    return list(dict.fromkeys(found))


def _exists(client: Client, path: str, with_deleted: bool = False) -> bool:
    for lookup in (client.files.status, client.files.log) if with_deleted else (client.files.status,):
        with suppress(NotFound, InvalidInput):
            # The version history lookup raises Conflict for a deleted folder, which counts as existing.
            with suppress(Conflict):
                lookup(path)
            return True
    return False


def _matching(client: Client, parent: str, parts: list[str]) -> Iterator[str]:
    part, *rest = parts
    if part == "**":
        folders = [found.path for found in client.files.tree(parent or "/") if found.entry.kind == "folder"]
        for folder in (parent, *folders):
            yield from _matching(client, folder, rest or ["*"])
        return
    try:
        entries = list(client.files.ls(parent or "/"))
    except (NotFound, Conflict):
        return
    for entry in entries:
        if fnmatchcase(entry.name, part):
            path = f"{parent}/{entry.name}"
            if not rest:
                yield path
            elif entry.kind == "folder":
                yield from _matching(client, path, rest)


def is_folder(client: Client, path: str) -> bool:
    """Whether `path` is an existing folder."""
    try:
        next(iter(client.files.ls(path)), None)
    except (NotFound, Conflict):
        return False
    return True


@from_cluster
def remote_paths(client: Client, typed: str) -> Iterator[str]:
    """Yield the remote paths that could complete `typed`."""
    folder = typed[: typed.rfind("/") + 1]
    for number, entry in enumerate(client.files.ls(remote(folder), stale=True)):
        if number == MAX_COMPLETIONS:
            return
        yield f"{folder}{entry.name}{'/' if entry.kind == 'folder' else ''}"
