"""The directories of the volumes on this node.

    ROOT/DIRECTORY/         belongs to the daemon; only the owner's group may pass through it
    ROOT/DIRECTORY/data/    the volume, which belongs to the user that the instance runs as

So an instance can neither open its volume to other users nor replace it with a link.

Each copy has its own DIRECTORY. After a move or an import, the volume's first ROOT/DIRECTORY is a link to it.
Only instances use that link. Nodes on one host share it, and deleting a copy never removes it.
"""

from __future__ import annotations

import asyncio
import os
import re
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import structlog

from raftos.agent.preparations import CannotPrepare
from raftos.agent.supervisor.commands import is_own_folder
from raftos.agent.trees import remove_tree
from raftos.common.durable import sync_folder
from raftos.state.domains.tasks.instance import VolumeMount

RETRY_S = 10.0
_UNUSED = ".unused"
_DIRECTORY = re.compile("[a-z0-9][a-z0-9-]*")

_log = structlog.get_logger(__name__)


class VolumeStore:
    def __init__(self, root: Path) -> None:
        self._root = root
        self._deletions: dict[str, asyncio.Task[None]] = {}

    def close(self) -> None:
        for task in self._deletions.values():
            task.cancel()
        self._deletions.clear()

    def path(self, mount: VolumeMount) -> Path:
        """Return the directory that holds a volume's data."""
        return self._outer(mount.directory) / "data"

    def _outer(self, directory: str) -> Path:
        """Return the daemon's directory around a volume's data. Raises ValueError for an invalid name."""
        if not _DIRECTORY.fullmatch(directory):
            raise ValueError(f"{directory!r} is not the name of a volume's directory")
        return self._root / directory

    def make_root(self) -> None:
        """Create the parent directory of all volumes. Blocks. Raises OSError."""
        for folder in (self._root.parent, self._root):
            _make_own(folder, 0o711)

    def prepare(self, mount: VolumeMount, owner: tuple[int, int] | None) -> None:
        """Give a volume to a uid and gid, or to a container. Blocks. Raises CannotPrepare."""
        data = self.path(mount)
        try:
            if not (mount.is_new or data.is_dir()) or data.parent.is_symlink():
                raise CannotPrepare(f"the volume {mount.name} is missing on this node; restore {data}")
            self.make_root()
            _make_own(data.parent, 0o700)
            if not data.is_dir():
                data.mkdir(0o700)
                # An image may run as any user, and the outer directory keeps the host's users out.
                data.chmod(0o700 if owner else 0o777)
                sync_folder(data.parent)
            data.parent.chmod(0o700)
            if owner is not None and owner[0] != os.geteuid():
                _change_owner(data, *owner)
                os.chown(data.parent, -1, owner[1])
                data.parent.chmod(0o710)
        except OSError as error:
            raise CannotPrepare(f"cannot prepare the volume {mount.name}: {error}", is_broken=True) from error

    def link(self, mount: VolumeMount, *, is_shared: bool) -> Path:
        """The path for an instance: the volume's first, unless this node cannot provide that. Blocks."""
        link = Path(mount.first_path)
        outer = self._outer(mount.directory)
        if not mount.first_path:
            return outer / "data"
        if warning := self.reserve_link(mount, is_shared=is_shared):
            _log.warning(warning)
            return outer / "data"
        if link.resolve() != outer.resolve():
            _set_aside(link)
            link.unlink(missing_ok=True)
            link.symlink_to(outer)
        return link / "data"

    def reserve_link(self, mount: VolumeMount, *, is_shared: bool) -> str | None:
        """Create the parent of a volume's first path, or return a warning. Blocks.

        `is_shared` means that instances run as other users, who must be able to reach it.
        """
        link = Path(mount.first_path)
        try:
            if mount.first_path and link.parent != self._root:
                _make_foreign_root(link, is_shared=is_shared)
            if mount.first_path and (copy := link.resolve()).exists():
                is_replaced = mount.replaces and copy == Path(mount.replaces).resolve()
                if not is_replaced and copy.parent != self._root.resolve() and copy.exists():
                    raise FileExistsError(f"another node on this host may still use {copy}")
        except OSError as error:
            return (
                f"the volume {mount.name} cannot keep its path {link}/data on the new node ({error}), "
                "which breaks a program that has stored it"
            )
        return None

    @property
    def deleted(self) -> tuple[str, ...]:
        return tuple(directory for directory, task in self._deletions.items() if task.done())

    def delete(self, directories: Collection[str], in_use: Collection[str]) -> None:
        """Start deleting these directories. A finished one stays in `deleted` while it is listed here."""
        for directory in set(self.deleted).difference(directories):
            del self._deletions[directory]
        for directory in directories:
            if directory not in self._deletions and directory not in in_use:
                self._deletions[directory] = asyncio.create_task(self._delete(self._outer(directory)))

    async def _delete(self, folder: Path) -> None:
        """Delete a volume's directory in a thread, retrying until that succeeds."""
        while True:
            try:
                return await asyncio.to_thread(self._remove_tree, folder)
            except (OSError, RecursionError) as error:
                _log.error("cannot delete a volume; retrying", path=str(folder), reason=str(error))
                await asyncio.sleep(RETRY_S)

    def _remove_tree(self, folder: Path) -> None:
        """Rename a volume's directory, delete it, and make that durable."""
        unused = Path(f"{folder}{_UNUSED}")
        if os.path.lexists(folder) or unused.exists():
            for parent in (self._root.parent, self._root):
                _require_own(parent)
            remove_tree(unused)
            _set_aside(folder)
            remove_tree(unused)
            sync_folder(self._root)


def _set_aside(folder: Path) -> None:
    """Free the name of an unused copy. With the slash, a link that has just taken its place stays."""
    with suppress(FileNotFoundError, NotADirectoryError):
        os.rename(f"{folder}/", f"{folder}{_UNUSED}")  # noqa: PTH104 - a Path drops the slash


def _make_foreign_root(link: Path, *, is_shared: bool) -> None:
    """Create the parent directories of a volume's first path. Raises OSError if they are unsafe.

    Another node chose this path, so it may create little, and no user may control any part of it.
    """
    root = link.parent
    home = link.parent.parent
    if (
        not link.is_absolute()
        or root.name != "volumes"
        or not (home.name.startswith("raftos") or home.exists())
    ):
        raise FileNotFoundError(f"{home} is missing")
    for folder in (*home.parents, *(home.parent.resolve() / home.name).parents, home, root):
        if folder in {home, root}:
            _make_own(folder, 0o711)
        mode = folder.stat().st_mode
        if folder.lstat().st_uid not in {0, os.geteuid()} or (
            mode & stat.S_IWOTH and (folder == root or not mode & stat.S_ISVTX)
        ):
            raise PermissionError(f"another user can change {folder}")
        if is_shared and not mode & stat.S_IXOTH:
            raise PermissionError(f"tasks cannot enter {folder}")
    if not os.access(root, os.W_OK):
        raise PermissionError(f"{root} is read-only")


def _make_own(folder: Path, mode: int) -> None:
    """Create a directory durably if it is missing. Raises PermissionError if another user owns it."""
    with suppress(FileExistsError):
        folder.mkdir(mode)
        folder.chmod(mode)
        sync_folder(folder.parent)
    _require_own(folder)


def _require_own(folder: Path) -> None:
    """Raise PermissionError unless the path is a directory of the daemon's user.

    The parent may be world-writable, so another user could have put a link there.
    """
    if not is_own_folder(str(folder)):
        raise PermissionError(f"{folder} belongs to another user")


def _change_owner(data: Path, uid: int, gid: int) -> None:
    """Hand over the files of the previous owner. The top directory goes last, so this can be resumed."""
    if (previous := data.lstat().st_uid) == uid:
        return
    for _, folders, files, descriptor in os.fwalk(data):
        for name in (*folders, *files):
            # A hard link to another user's file must keep its owner.
            if os.lstat(name, dir_fd=descriptor).st_uid == previous:
                os.chown(name, uid, gid, dir_fd=descriptor, follow_symlinks=False)
    os.chown(data, uid, gid)
