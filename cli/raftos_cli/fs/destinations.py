"""Checks the destinations of a command before it writes, and keeps the folders that it creates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from raftos.errors import Conflict, Denied, InvalidInput, NotFound, RaftosError, Unavailable
from raftos_cli.fs.paths import is_folder, parents_of

if TYPE_CHECKING:
    from raftos.client import Client


def require_distinct(destinations: Sequence[str]) -> None:
    """Raise InvalidInput if two files have the same destination, or one has that of another's folder."""
    counts = Counter(destinations)
    folders = {parent for place in counts for parent in parents_of(place)}
    for place, count in counts.items():
        if count > 1 or place in folders:
            raise InvalidInput(
                f"several of these files would become {place}, so nothing was changed; "
                "give each its own destination, in a command of its own"
            )


@contextmanager
def lasting_parents(client: Client, paths: Iterable[str]) -> Iterator[None]:
    """Make the folders that the block creates above `paths` stay when their last file leaves.

    Otherwise the next `fs put FILE /inbox` would create the file `/inbox`. The folders are marked after the
    block, so that a rejected write leaves none behind. Existing folders remain as they are.
    """
    missing = _missing_parents(client, paths)
    try:
        yield
    except Unavailable:
        raise
    except (RaftosError, OSError):
        _keep(client, [folder for folder in missing if is_folder(client, folder)])
        raise
    _keep(client, missing)


def _missing_parents(client: Client, paths: Iterable[str]) -> list[str]:
    """Return the folders above these paths that do not exist, each before its subfolders."""
    missing = []
    checked = set()
    for path in paths:
        for folder in parents_of(path):
            if folder in checked:
                break
            checked.add(folder)
            try:
                client.files.status(folder)
            except NotFound:
                missing.append(folder)
                continue
            except (Denied, InvalidInput):  # The write reports it.
                pass
            break
    return sorted(missing)


def _keep(client: Client, folders: Sequence[str]) -> None:
    for folder in folders:
        # A folder above the caller's grants is not the caller's to keep, and a file may be in the way.
        with suppress(Denied, Conflict):
            client.files.mkdir(folder)
