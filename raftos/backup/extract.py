"""Copies a file or a folder out of a backup, without a cluster.

Nothing is written outside the destination: names are validated, and links inside it are not followed.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Callable
from pathlib import Path

from raftos.backup.catalog import Catalog, catalog_of
from raftos.backup.index import ChunkIndex, open_index
from raftos.backup.repository import Manifest, Repository
from raftos.backup.results import DamagedBackup, Extracted, Progress
from raftos.common.durable import make_folder, sync_folder
from raftos.errors import Conflict, InvalidInput
from raftos.state.domains.files.attribute_types import Attributes
from raftos.state.domains.files.spec import check_path

NameCheck = Callable[[str], str | None]
"""Returns why this system cannot store a relative name."""


def extract(
    repository: Repository,
    manifest: Manifest,
    path: str,
    destination: Path,
    progress: Progress,
    reserve: NameCheck,
    *,
    overwrite: bool,
) -> Extracted:
    """A folder's contents go into `destination`; a file becomes it, or goes into it if it is a directory."""
    path = path.rstrip("/") or "/"
    check_path(path)
    with open_index(repository) as index, catalog_of(index, manifest) as catalog:
        total_bytes = 0
        root, local_name = _root(catalog, path, destination)
        for name, size_bytes in catalog.walk(path):
            _check(root, local_name or name, reserve, overwrite=overwrite)
            total_bytes += size_bytes
        make_folder(root)
        files = done_bytes = 0
        lost: list[str] = []
        for name, size_bytes in catalog.walk(path):
            local = root / (local_name or name)
            if name.endswith("/"):
                make_folder(local)
                continue
            stored = path if local_name else f"{path.rstrip('/')}/{name}"
            try:
                _write(index, catalog, stored, local, lambda: progress(done_bytes, total_bytes))  # noqa: B023
            except DamagedBackup as error:
                lost.append(f"{stored} ({error.message})")
            else:
                files, done_bytes = files + 1, done_bytes + size_bytes
    if lost:
        raise DamagedBackup(
            f"backup {manifest.backup.id} lacks the contents of {len(lost)} of {files + len(lost)} files, "
            f"such as {', '.join(lost[:5])}; the others were copied. Try another backup"
        )
    return Extracted(manifest.backup.id, str(root / local_name), files, done_bytes)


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


def _check(root: Path, name: str, reserve: NameCheck, *, overwrite: bool) -> None:
    is_folder, name = name.endswith("/"), name.removesuffix("/")
    check_path(f"/{name}")
    if problem := reserve(name):
        raise InvalidInput(f"cannot store {name!r}: {problem}; nothing was written")
    local, parts = root, name.split("/")
    for depth, part in enumerate(parts, 1):
        local /= part
        if not os.path.lexists(local):
            return
        needs_folder = is_folder or depth < len(parts)
        if local.is_symlink() or not (local.is_dir() if needs_folder else local.is_file()):
            raise Conflict(f"{local} is a link or of another type; move it away. Nothing was written")
    if not (is_folder or overwrite):
        raise Conflict(f"{local} exists; choose another destination, or --force. Nothing was written")


def _write(index: ChunkIndex, catalog: Catalog, stored: str, local: Path, tick: Callable[[], None]) -> None:
    """Replace `local` once the whole file is verified and durable."""
    opened, chunks = catalog.open(stored)
    make_folder(local.parent)
    descriptor, name = tempfile.mkstemp(".part", ".raftos-", local.parent)
    part, digest = Path(name), hashlib.sha256()
    try:
        with os.fdopen(descriptor, "wb") as file:
            for chunk in chunks:
                tick()
                digest.update(content := index.read(chunk))
                file.write(content)
            if file.tell() != opened.size_bytes or opened.sha256 not in {"", digest.hexdigest()}:
                raise DamagedBackup("its size or checksum is wrong")
            file.flush()
            os.fsync(descriptor)
        attributes = Attributes.from_headers(opened.headers)
        if attributes.mode is not None:
            part.chmod(attributes.mode)
        if attributes.mtime_ns is not None:
            os.utime(part, ns=(attributes.mtime_ns, attributes.mtime_ns))
        part.replace(local)
        sync_folder(local.parent)
    finally:
        part.unlink(missing_ok=True)
