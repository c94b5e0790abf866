"""Copies a file or a folder out of a backup, without a cluster.

Nothing is written outside the destination: names are validated, and links inside it are not followed.
"""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

from raftos.backup.catalog import Catalog
from raftos.backup.reader import OpenBackup
from raftos.backup.results import BackupPath, DamagedBackup, Extracted, Progress
from raftos.common.durable import make_folder, sync_folder
from raftos.common.part_files import new_part
from raftos.common.textinput import WARNINGS
from raftos.errors import Conflict, InvalidInput
from raftos.state.domains.files.attribute_types import Attributes
from raftos.state.domains.files.spec import check_path

NameCheck = Callable[[str], str | None]
"""Returns why this system cannot store a relative name."""


def extract(
    source: OpenBackup,
    path: str,
    destination: Path,
    progress: Progress,
    reserve: NameCheck,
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

    total_bytes = link_count = 0
    for entry, name in entries("folder", "file", "link"):
        kind = "file" if entry.kind == "link" and not links else entry.kind
        _check(root, name, kind, reserve, overwrite=overwrite)
        total_bytes += entry.size_bytes
        link_count += entry.kind == "link"
    if link_count and not links:
        logging.getLogger(WARNINGS).warning(
            "symbolic links (%d) are copied as files that contain their target; --links keeps them",
            link_count,
        )
    files = done_bytes = 0
    lost: list[str] = []

    def tick() -> None:
        progress(done_bytes, total_bytes)

    with ExitStack() as finish:
        _make_directory(root, Attributes() if local_name else source.catalog.folder_attributes(path), finish)
        for entry, name in entries("folder"):
            attributes = source.catalog.folder_attributes(entry.name)
            _make_directory(root / name, attributes, finish, overwrite=overwrite)
        for entry, name in entries("file", "link"):
            try:
                _write(source, entry.name, root / name, tick, as_link=links and entry.kind == "link")
            except DamagedBackup as error:
                lost.append(f"{entry.name} ({error.message})")
            else:
                files += 1
                done_bytes += entry.size_bytes
    if lost:
        raise DamagedBackup(
            f"backup {source.backup.id} lacks the contents of {len(lost)} of {files + len(lost)} files, "
            f"such as {', '.join(lost[:5])}; the others were copied. Try another backup"
        )
    return Extracted(source.backup.id, str(root / local_name), files, done_bytes)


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


def _check(root: Path, name: str, kind: str, reserve: NameCheck, *, overwrite: bool) -> None:
    is_folder = kind == "folder"
    check_path(f"/{name}")
    if problem := reserve(name):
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


def _write(source: OpenBackup, stored: str, local: Path, tick: Callable[[], None], *, as_link: bool) -> None:
    """Replace `local` once the whole file is verified and durable."""
    opened, _ = source.catalog.open(stored)
    part = new_part(local)
    try:
        with open(part, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            for _name, content in source.read(stored):
                tick()
                file.write(content)
            file.flush()
            os.fsync(file.fileno())
        if as_link:
            _convert_to_link(part)
        _set_attributes(part, Attributes.from_headers(opened.headers))
        part.replace(local)
        sync_folder(local.parent)
    finally:
        part.unlink(missing_ok=True)


def _convert_to_link(file: Path) -> None:
    target = file.read_bytes()
    if b"\0" in target:
        raise DamagedBackup("it is not a valid symbolic link")
    file.unlink()
    file.symlink_to(os.fsdecode(target))
