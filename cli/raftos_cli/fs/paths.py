"""Normalization, glob expansion and completion of remote paths."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from raftos.common.patterns import expand, folders_before_globstar, has_wildcard
from raftos.errors import Conflict, Denied, InvalidInput, NotFound
from raftos_cli.common.names import MAX_COMPLETIONS, from_cluster, local_paths

if TYPE_CHECKING:
    import click
    from click.shell_completion import CompletionItem

    from raftos.client import Client
    from raftos.state.domains.files import Entry
    from raftos_cli.common.base import Invocation


def remote(text: str) -> str:
    """Normalize a remote path: `docs/` becomes `/docs`."""
    return "/" + text.strip("/") if text.strip("/") else "/"


def name_of(path: str) -> str:
    """Return the last component of a path."""
    return path.rstrip("/").rpartition("/")[2]


def parents_of(path: str) -> Iterator[str]:
    """Yield the folders above a path, nearest first, without the root."""
    while path := path.rpartition("/")[0]:
        yield path


def matching(
    client: Client, texts: Sequence[str], *, with_deleted: bool = False, stale: bool = False
) -> list[str]:
    """Expand patterns. As in a shell, one that matches nothing stands for itself.

    With `with_deleted`, a deleted file or folder that is still retained counts as existing.
    A final `**` selects only what is in a folder, so that the folder keeps its place and its policy.
    """
    found: list[str] = []
    for text in texts:
        is_literal = not is_pattern(client, text, with_deleted=with_deleted, stale=stale)
        if is_literal and text.endswith("/"):
            _reject_file(client, remote(text), stale)
        found += [remote(text)] if is_literal else _matches(client, text, stale) or [_unmatched(text)]
    return list(dict.fromkeys(found))


def _reject_file(client: Client, path: str, stale: bool) -> None:
    """Raise InvalidInput if a path that was written with a final slash is a file."""
    with suppress(NotFound, Denied):
        if client.files.status(path, stale=stale).kind == "file":
            raise InvalidInput(f"{path!r} is a file; if you mean it, omit the final slash")


def _unmatched(text: str) -> str:
    """Return the path for a pattern without a match. Raises NotFound if a file could have that path."""
    if text.endswith("/"):
        raise NotFound(f"no folder matches {text!r}")
    return remote(text)


def is_pattern(client: Client, text: str, *, with_deleted: bool = False, stale: bool = False) -> bool:
    """Return whether an argument has a wildcard, and does not exist as written."""
    if not has_wildcard(text):
        return False
    if text.endswith("/") and _exists(client, remote(text), False, stale):
        return not is_folder(client, remote(text), stale=stale)
    return not _exists(client, remote(text), with_deleted, stale)


def reject_pattern(client: Client, text: str, *, stale: bool = False) -> None:
    """Raise InvalidInput for a pattern, where finding nothing at its literal path would look like success."""
    if is_pattern(client, text, with_deleted=True, stale=stale) and not any(
        client.files.deleted(remote(text), stale=stale)
    ):
        raise InvalidInput(
            f"this command takes no pattern, and nothing is at {text!r}; name a file or folder"
        )


def matching_entries(client: Client, text: str, *, stale: bool = False) -> dict[str, Entry]:
    """Return all that Bash would select for a pattern, by path and sorted. Raises NotFound."""
    found = _matches(client, text, stale)
    if start := folders_before_globstar(remote(text)):
        if is_pattern(client, start, stale=stale):
            found |= _matches(client, start, stale)
        elif is_folder(client, remote(start), stale=stale):
            found[remote(start)] = entry_at(client, remote(start), stale=stale)
    if not found:
        raise NotFound(f"there is no file or folder that matches {text!r}")
    return {path: found[path] for path in sorted(found)}


def roots_of(client: Client, text: str, *, stale: bool = False) -> list[str]:
    """Return a path, or the outermost matches of a pattern, for a command that recurses. Raises NotFound."""
    if not is_pattern(client, text, stale=stale):
        return [remote(text)]
    matches = list(matching_entries(client, text, stale=stale))
    return ["/"] if "/" in matches else outermost(matches)


def entry_at(client: Client, path: str, *, stale: bool) -> Entry:
    """Return the listing entry of one file or folder. Raises NotFound."""
    from raftos.state.domains.files import Entry

    known = client.files.status(path, stale=stale)
    return Entry(name_of(path), known.kind, known.size_bytes, known.version, known.modified_ms)


def _matches(client: Client, text: str, stale: bool) -> dict[str, Entry]:
    """Expand one pattern. Its leading folders are literal as far as they exist."""
    path = remote(text)
    base = next((folder for folder in parents_of(path) if _exists(client, folder, False, stale)), "") + "/"
    pattern = path.removeprefix(base) + ("/" if text.endswith("/") else "")
    return expand(base, pattern, partial(_entries, client, stale=stale), dot_files=True)


def _entries(client: Client, folder: str, *, stale: bool) -> list[Entry]:
    """List a folder whose path ends in a slash. One that is gone, or is a file, has no entries."""
    try:
        return list(client.files.ls(folder.removesuffix("/") or "/", stale=stale))
    except (NotFound, Conflict):
        return []


def outermost(paths: Sequence[str]) -> list[str]:
    """Drop the paths that lie inside another of them, for a command that takes a folder with its contents."""
    given = set(paths)
    return [path for path in paths if given.isdisjoint(parents_of(path))]


def _exists(client: Client, path: str, with_deleted: bool, stale: bool) -> bool:
    """Return whether a remote path exists, or with `with_deleted`, is still retained."""
    # A pattern that starts above a grant is no granted path, but its matches can be.
    unseen = (Denied,) if has_wildcard(path) else ()
    for lookup in (client.files.status, client.files.log) if with_deleted else (client.files.status,):
        with suppress(NotFound, InvalidInput, *unseen):
            # The version history lookup raises Conflict for a deleted folder, which counts as existing.
            with suppress(Conflict):
                lookup(path, stale=stale)
            return True
    return False


def is_folder(client: Client, path: str, *, stale: bool = False) -> bool:
    """Return whether `path` is an existing folder."""
    try:
        next(iter(client.files.ls(path, stale=stale)), None)
    except (NotFound, Conflict):
        return False
    return True


def report_age(run: Invocation, client: Client, paths: Sequence[str]) -> None:
    """Say on stderr how old a stale read of `paths` is. The caller may not be allowed to read the root."""
    for path in paths and (*paths, "/"):  # An old version may belong to a deleted file.
        with suppress(NotFound, Denied):
            age_s = client.files.age_ms(path) / 1000
            (run.output.warn if run.output.as_json else run.output.say)(f"Stale read: {age_s:.1f} s old.")
            return


def warn_if_local(run: Invocation, client: Client, text: str) -> None:
    """Warn about a relative path, or one in a directory that only this host has."""
    parent = remote(text).rpartition("/")[0]
    if not text.startswith("/") or (os.path.isdir(parent) and not _may_be_folder(client, parent)):  # noqa: PTH112 - never raises
        run.warn_once(
            f"{text!r} means {remote(text)} in the cluster; for local files, use `raftos fs put` or `get`"
        )


def _may_be_folder(client: Client, path: str) -> bool:
    """Return whether a remote path is a folder; True if that cannot be checked."""
    with suppress(Denied, InvalidInput):
        return is_folder(client, path)
    return True


@from_cluster
def remote_paths(client: Client, typed: str) -> Iterator[str]:
    """Yield the remote paths that could complete `typed`."""
    folder = typed[: typed.rfind("/") + 1]
    for number, entry in enumerate(client.files.ls(remote(folder), stale=True)):
        if number == MAX_COMPLETIONS:
            return
        yield f"{folder}{entry.name}{'/' if entry.kind == 'folder' else ''}"


def transfer_paths(
    ctx: click.Context, param: click.Parameter, typed: str
) -> list[str] | list[CompletionItem[Any]]:
    """Complete an argument of `put`, `get` or `sync`. One that may be on either side is local if relative."""
    is_download = ctx.command.name == "get" or bool(ctx.params.get("down"))
    if param.nargs == -1 and ctx.params.get(param.name or ""):
        return (typed.startswith("/") and remote_paths(ctx, param, typed)) or local_paths(ctx, param, typed)
    is_remote = is_download != (param.name == "destination")
    return remote_paths(ctx, param, typed) if is_remote else local_paths(ctx, param, typed)
