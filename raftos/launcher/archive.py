"""The file format of a checkpoint: a tar archive of `$RAFTOS_CHECKPOINT`, and optionally a second one.

The second archive has `output/`, a copy of `$RAFTOS_OUTPUT`, and `missing/` if any outputs were left out. One
file makes the pair atomic, and launchers before 0.9.0 stop reading at the end of the first archive.
"""

from __future__ import annotations

import math
import os
import shutil
import sys
import tarfile
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path

from raftos.launcher.api import JobError
from raftos.launcher.files import listing_of
from raftos.launcher.layout import PROGRAM

OUTPUT_ENTRY = "output"
MISSING_ENTRY = "missing"
COPY_ROUNDS = 3
"""How often outputs that change are looked at again, before they are taken as they are."""


def pack(directory: Path, archive: Path) -> None:
    with tarfile.open(archive, "w") as tar:
        for entry in directory.iterdir():
            tar.add(entry, entry.name)


def append_outputs(archive: Path, output: Path | None, checkpoint: Path, *, are_missing: bool) -> None:
    """Append the second archive, if it has any entry. The program may be changing `output`."""
    if not (output or are_missing):
        return
    with archive.open("ab") as file, tarfile.open(fileobj=file, mode="w") as tar:
        if are_missing:
            _add_directory(tar, MISSING_ENTRY)
        if output:
            _add_outputs(tar, output, checkpoint)


def unpack(archive: Path, directory: Path, output: Path) -> bool:
    """Fill two empty directories, and return whether outputs are missing. Raises JobError, OSError."""
    end = _extract(archive, 0, directory)
    with archive.open("rb") as file:
        file.seek(end)
        if not any(file.read(tarfile.BLOCKSIZE)):
            return False
    with tempfile.TemporaryDirectory(dir=output.parent) as name:
        second = Path(name)
        _extract(archive, end, second)
        if (second / OUTPUT_ENTRY).exists():
            (second / OUTPUT_ENTRY).replace(output)
        return (second / MISSING_ENTRY).exists()


def _add_directory(tar: tarfile.TarFile, name: str) -> None:
    member = tarfile.TarInfo(name)
    member.type = tarfile.DIRTYPE
    member.mode = 0o755
    tar.addfile(member)


def _add_outputs(tar: tarfile.TarFile, output: Path, checkpoint: Path) -> None:
    _add_directory(tar, OUTPUT_ENTRY)
    added: set[str] = set()
    for _ in range(COPY_ROUNDS):  # A later round finds what was renamed during the previous one.
        for name in sorted(listing_of(output).keys() - added):
            with suppress(FileNotFoundError, NotADirectoryError):
                _add_output(tar, output, checkpoint, name)
                added.add(name)


def _add_output(tar: tarfile.TarFile, output: Path, checkpoint: Path, name: str) -> None:
    path = output / name
    entry = f"{OUTPUT_ENTRY}/{name}"
    if path.is_symlink():
        named = path.parent / path.readlink()
        target = Path(os.path.realpath(named.parent), named.name)  # It may be a link that the job moves on.
        is_inside = target.is_relative_to(output.resolve()) or target.is_relative_to(checkpoint.resolve())
        if is_inside or not target.is_file():
            member = tar.gettarinfo(path, entry)
            if is_inside:  # The next attempt's directory has another path.
                member.linkname = os.path.relpath(target, path.parent.resolve())
            tar.addfile(member)
            return
        _warn_of_copy(name)
    if path.is_dir():
        os.scandir(path).close()  # Raises OSError where `listing_of` has skipped its entries.
        _add_directory(tar, entry)
    elif path.is_file():
        _add_changing_file(tar, path, entry, output.parent)


@cache
def _warn_of_copy(name: str) -> None:
    sys.stderr.write(
        f"{PROGRAM}: warning: the output {name!r} is a link, but would resume as a copy; "
        "create it in every attempt, as with `ln -sf`\n"
    )


def _add_changing_file(tar: tarfile.TarFile, path: Path, entry: str, scratch: Path) -> None:
    """Add a file through a copy, because tar needs its size first. A file that grows is cut."""
    with path.open("rb") as source, tempfile.TemporaryFile(dir=scratch, buffering=0) as copy:
        member = tarfile.TarInfo(entry)
        for _ in range(COPY_ROUNDS):
            before = os.fstat(source.fileno())
            copy.seek(0)
            while os.sendfile(copy.fileno(), source.fileno(), copy.tell(), before.st_size - copy.tell()):
                pass
            member.size = copy.tell()
            after = os.fstat(source.fileno())
            is_intact = after.st_mtime_ns == before.st_mtime_ns or after.st_size > before.st_size
            if is_intact and member.size == before.st_size:
                break
        member.mode = before.st_mode
        member.mtime = before.st_mtime
        copy.seek(0)
        tar.addfile(member, copy)


def _extract(archive: Path, offset: int, directory: Path) -> int:
    """Extract the archive that starts at `offset`, and return where the next one would start."""
    try:
        with archive.open("rb") as file:
            file.seek(offset)
            with tarfile.open(fileobj=file, mode="r:") as tar:
                for member in tar:
                    _extract_member(tar, member, directory)
                # Two empty blocks end an archive, which is then padded to a whole record.
                return (
                    math.ceil((tar.offset + 2 * tarfile.BLOCKSIZE) / tarfile.RECORDSIZE) * tarfile.RECORDSIZE
                )
    except tarfile.TarError as error:
        raise JobError(f"the stored checkpoint is damaged: {error}") from error


def _extract_member(tar: tarfile.TarFile, member: tarfile.TarInfo, directory: Path) -> None:
    # Other users may be able to write the archive, and early versions of Python 3.11 have no tar filters.
    target = directory / member.name
    if not Path(os.path.realpath(target)).is_relative_to(directory.resolve()):
        raise JobError(f"the stored checkpoint has {member.name!r}, which is outside it")
    target.parent.mkdir(parents=True, exist_ok=True)
    if member.isdir():
        target.mkdir(exist_ok=True)
    elif member.issym():
        target.symlink_to(member.linkname)
    elif content := tar.extractfile(member):
        with target.open("xb") as file:
            shutil.copyfileobj(content, file)
        target.chmod(member.mode & 0o777)
        os.utime(target, (member.mtime, member.mtime))
