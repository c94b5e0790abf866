"""Copies a file or a folder out of a backup, without a cluster.

Nothing is written outside the destination: names are validated, and links inside it are not followed.
"""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING

from raftos.backup.results import BackupPath, DamagedBackup, Extracted, Progress
from raftos.client.files.local_names import LocalNames
from raftos.client.files.staging import Staging
from raftos.common.durable import make_folder, sync_folder
from raftos.common.part_files import new_part
from raftos.common.textinput import WARNINGS
from raftos.errors import Conflict, InvalidInput
from raftos.state.domains.files.attribute_types import Attributes
from raftos.state.domains.files.spec import check_path

if TYPE_CHECKING:
    from raftos.backup.catalog import Catalog
    from raftos.backup.reader import OpenBackup

GROUP_FILES = 1_000
GROUP_BYTES = 256 << 20
"""Files are synced and put in place in groups. These limits bound the space that replaced files need."""
PRIVATE_MODE = 0o600
"""For a file that was stored without a mode: the cluster's access rules no longer protect it."""


def extract(
    source: OpenBackup,
    path: str,
    destination: Path,
    progress: Progress,
    *,
    overwrite: bool,
    links: bool,
) -> Extracted:
    """A folder's contents go into `destination`; a file becomes it, or goes into it if it is a directory."""
    path = path.rstrip("/") or "/"
    root, local_name = _root(source.catalog, path, destination)

    def entries(*kinds: str) -> Iterator[tuple[BackupPath, str]]:
        for each in source.catalog.paths(path):
            if each.kind in kinds:
                yield each, local_name or each.name.removeprefix(path).removeprefix("/")

    names = LocalNames()
    total_bytes = link_count = 0
    for entry, name in entries("folder", "file", "link"):
        kind = "file" if entry.kind == "link" and not links else entry.kind
        _check(root, name, kind, names, overwrite=overwrite)
        total_bytes += entry.size_bytes
        link_count += entry.kind == "link"
    _warn_of_links(0 if links else link_count)
    files = done_bytes = 0
    lost: list[str] = []

    def tick() -> None:
        progress(done_bytes, total_bytes)

    with ExitStack() as finish:
        _make_directory(root, Attributes() if local_name else source.catalog.folder_attributes(path), finish)
        for entry, name in entries("folder"):
            attributes = source.catalog.folder_attributes(entry.name)
            _make_directory(root / name, attributes, finish, overwrite=overwrite)
        staging = finish.enter_context(closing(Staging()))
        committed_bytes = 0
        for entry, name in entries("file", "link"):
            if files % GROUP_FILES == 0 or done_bytes - committed_bytes >= GROUP_BYTES:
                staging.commit()
                committed_bytes = done_bytes
            try:
                _stage(source, entry.name, root / name, tick, staging, as_link=links and entry.kind == "link")
            except DamagedBackup as error:
                lost.append(f"{entry.name} ({error.message})")
            else:
                files += 1
                done_bytes += entry.size_bytes
        staging.commit()
    if lost:
        raise DamagedBackup(
            f"backup {source.backup.id} lacks the contents of {len(lost)} of {files + len(lost)} files, "
            f"such as {', '.join(lost[:5])}; the others were copied. Try another backup"
        )
    return Extracted(source.backup.id, str(root / local_name), files, done_bytes)


def _warn_of_links(count: int) -> None:
    if count:
        logging.getLogger(WARNINGS).warning(
            "symbolic links (%d) are copied as files that contain their target; --links keeps them", count
        )


def _make_directory(
    local: Path, attributes: Attributes, finish: ExitStack, *, overwrite: bool = False
) -> None:
    """Keep a directory writable until `finish` closes. An existing one changes only with `overwrite`."""
    is_new = not local.exists()
    make_folder(local)
    mode = stat.S_IMODE(local.stat().st_mode)
    if is_new or overwrite:
        finish.callback(_set_directory_attributes, local, attributes)
    if mode == attributes.mode and not mode & stat.S_IWUSR:  # From an earlier copy.
        local.chmod(mode | stat.S_IRWXU)
        finish.callback(local.chmod, mode)


def _set_directory_attributes(local: Path, attributes: Attributes) -> None:
    try:
        _set_attributes(local, attributes)
    except PermissionError as error:  # A shared directory of another user.
        logging.getLogger(WARNINGS).warning("cannot set the mode and time of %s: %s", local, error.strerror)


def _set_attributes(local: Path, attributes: Attributes) -> None:
    is_link = local.is_symlink()
    if attributes.mode is not None and not is_link:
        local.chmod(attributes.mode)
    if attributes.mtime_ns is not None and (not is_link or os.utime in os.supports_follow_symlinks):
        os.utime(local, ns=(attributes.mtime_ns, attributes.mtime_ns), follow_symlinks=not is_link)


def _root(catalog: Catalog, path: str, destination: Path) -> tuple[Path, str]:
    """The directory to write in, and the local name if `path` is a file."""
    if catalog.is_folder(path):
        if os.path.lexists(destination) and not destination.is_dir():
            raise Conflict(
                f"{destination} is not a directory; choose another destination. Nothing was written"
            )
        return destination, ""
    if destination.is_dir():
        return destination, path.rpartition("/")[2]
    return destination.parent, destination.name


def _check(root: Path, name: str, kind: str, names: LocalNames, *, overwrite: bool) -> None:
    is_folder = kind == "folder"
    check_path(f"/{name}")
    if problem := names.reserve(name):
        raise InvalidInput(f"cannot store {name!r}: {problem}; nothing was written")
    local = root
    parts = name.split("/")
    for depth, part in enumerate(parts, 1):
        local /= part
        if not os.path.lexists(local):
            return
        needs_folder = is_folder or depth < len(parts)
        if kind == "link" and not needs_folder and local.is_symlink():
            break
        if local.is_symlink() or not (local.is_dir() if needs_folder else local.is_file()):
            raise Conflict(f"{local} is a link or of another type; move it away. Nothing was written")
    if not (is_folder or overwrite):
        raise Conflict(f"{local} exists; choose another destination, or --force. Nothing was written")


def _stage(
    source: OpenBackup, stored: str, local: Path, tick: Callable[[], None], staging: Staging, *, as_link: bool
) -> None:
    """Write and verify a file, which replaces `local` at the next commit. A link does so immediately."""
    if as_link:
        _write_link(source, stored, local)
        return
    opened, names = source.catalog.open(stored)
    attributes = Attributes.from_headers(opened.headers)
    mode = PRIVATE_MODE if attributes.mode is None else attributes.mode
    with staging.open(local, Attributes(mode, attributes.mtime_ns)) as file:
        for _name, content in source.read_opened(opened, names):
            tick()
            file.write(content)


def _write_link(source: OpenBackup, stored: str, local: Path) -> None:
    """Replace `local` with a symbolic link, durably."""
    opened, _ = source.catalog.open(stored)
    target = b"".join(content for _name, content in source.read(stored))
    if b"\0" in target:
        raise DamagedBackup("it is not a valid symbolic link")
    part = new_part(local)
    try:
        part.symlink_to(os.fsdecode(target))
        _set_attributes(part, Attributes.from_headers(opened.headers))
        part.replace(local)
        sync_folder(local.parent)
    finally:
        part.unlink(missing_ok=True)
