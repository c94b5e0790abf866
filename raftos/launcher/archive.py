"""Restores a checkpoint of 0.11.0 or earlier: a tar archive of `$RAFTOS_CHECKPOINT`, and maybe a second one.

The second archive has `output/`, a copy of `$RAFTOS_OUTPUT`, and `missing/` if any outputs were left out.
Since 0.10.0, the first archive's pax comment is a `_Header` in JSON.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import tarfile
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

from raftos.launcher.api import JobError
from raftos.launcher.index import Index, new_index, restore_mode
from raftos.launcher.layout import CHECKPOINT_FOLDER, OUTPUT_FOLDER
from raftos.launcher.snapshot import temporary_directory

MISSING_ENTRY = "missing"


class _Header(NamedTuple):
    """The fields are those of an `Index`, and the time and mode of the directory itself."""

    path: str = ""
    inputs_ns: int = 0
    modified_ns: int = 0
    mode: int = 0


def restore(archive: Path, scratch: Path) -> Index | None:
    """Fill the two empty directories, and return an index without entries. Raises JobError, OSError.

    Returns None, and leaves them empty, if outputs were left out: the job would not write them again.
    """
    directory = scratch / CHECKPOINT_FOLDER
    end = _extract(archive, 0, directory)
    with archive.open("rb") as file:
        file.seek(end)
        has_second = any(file.read(tarfile.BLOCKSIZE))
    if has_second:
        with temporary_directory(scratch / "checkpoint.second") as second:
            _extract(archive, end, second)
            if (second / MISSING_ENTRY).exists():
                shutil.rmtree(directory)
                directory.mkdir()
                return None
            (second / OUTPUT_FOLDER).replace(scratch / OUTPUT_FOLDER)
    header = _read_header(archive)
    if header.mode:
        restore_mode(directory, header.mode)
    if header.modified_ns:
        os.utime(directory, ns=(header.modified_ns, header.modified_ns))
    return new_index(header.path, header.inputs_ns)


def _read_header(archive: Path) -> _Header:
    """Return an archive's header, or the defaults if it is missing or invalid. Raises OSError."""
    with suppress(tarfile.TarError, KeyError, TypeError, ValueError), tarfile.open(archive, "r:") as tar:
        found = json.loads(tar.pax_headers["comment"])
        return _Header(
            path=str(found["path"]),
            inputs_ns=int(found["inputs_ns"]),
            modified_ns=int(found["modified_ns"]),
            mode=int(found.get("mode", 0)),
        )
    return _Header()


def _restore_time(member: tarfile.TarInfo, target: Path) -> None:
    time_ns = int(Decimal(member.pax_headers.get("mtime", member.mtime)).scaleb(9))
    os.utime(target, ns=(time_ns, time_ns), follow_symlinks=False)


def _extract(archive: Path, offset: int, directory: Path) -> int:
    """Extract the archive that starts at `offset`, and return where the next one would start."""
    try:
        with archive.open("rb") as file:
            file.seek(offset)
            with tarfile.open(fileobj=file, mode="r:") as tar:
                extracted = [(member, _extract_member(tar, member, directory)) for member in tar]
                for member, target in extracted:  # Last, because each new entry changes its directory's time.
                    is_unknown = member.isdir() and not member.mtime
                    if os.path.lexists(target) and not is_unknown:
                        _restore_time(member, target)
                # Two empty blocks end an archive, which is then padded to a whole record.
                return (
                    math.ceil((tar.offset + 2 * tarfile.BLOCKSIZE) / tarfile.RECORDSIZE) * tarfile.RECORDSIZE
                )
    except (tarfile.TarError, ArithmeticError, ValueError) as error:
        raise JobError(f"the stored checkpoint is damaged: {error}") from error


def _extract_member(tar: tarfile.TarFile, member: tarfile.TarInfo, directory: Path) -> Path:
    """Create an entry, and return its real path."""
    # Other users may be able to write the archive, and early versions of Python 3.11 have no tar filters.
    target = directory / member.name
    real = Path(os.path.realpath(target))
    if not real.is_relative_to(directory.resolve()):
        raise JobError(f"the stored checkpoint has {member.name!r}, which is outside it")
    target.parent.mkdir(parents=True, exist_ok=True)
    if member.isdir():
        target.mkdir(exist_ok=True)
        restore_mode(target, member.mode)
    elif member.issym():
        target.symlink_to(member.linkname)
    elif content := tar.extractfile(member):
        with target.open("xb") as file:
            shutil.copyfileobj(content, file)
        target.chmod(member.mode & 0o777)
    return real
