"""The file format of a checkpoint: a tar archive of `$RAFTOS_CHECKPOINT`, and optionally a second one.

The second archive has `output/`, a copy of `$RAFTOS_OUTPUT`, and `missing/` if any outputs were left out. One
file makes the pair atomic, and launchers before 0.9.0 stop reading at the end of the first archive.
Since 0.10.0, the first archive's pax comment is a `Header` in JSON.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from decimal import Decimal
from functools import cache
from pathlib import Path
from stat import S_ISDIR
from typing import NamedTuple

from raftos.launcher.api import JobError
from raftos.launcher.files import listing_of
from raftos.launcher.layout import PROGRAM
from raftos.launcher.snapshot import Snapshot

OUTPUT_ENTRY = "output"
MISSING_ENTRY = "missing"
COPY_ROUNDS = 3
"""How often outputs that change are looked at again, before they are taken as they are."""


class Header(NamedTuple):
    """The defaults describe an older launcher's checkpoint."""

    id: str = ""
    path: str = ""
    """The real path under which all of it was written; empty if there were several."""
    modified_ns: int = 0
    """The modification time of the directory itself."""
    inputs_ns: int = 0
    """The modification time of the job's inputs."""
    mode: int = 0
    """The mode of the directory itself."""


def pack(snapshot: Snapshot, archive: Path, header: Header) -> None:
    """Write a snapshot's directories, links and regular files. Raises OSError."""
    names_by_inode: dict[tuple[int, int], str] = {}
    with tarfile.open(archive, "w", pax_headers={"comment": json.dumps(header._asdict())}) as tar:
        # tarfile cannot read a header without any entry.
        for name, stat in sorted(snapshot.stats.items()) or [(".", snapshot.top)]:
            member = tarfile.TarInfo(name)
            member.mode = stat.st_mode
            _record_time(member, stat)
            first_name = names_by_inode.setdefault((stat.st_dev, stat.st_ino), name)
            if S_ISDIR(stat.st_mode):
                member.type = tarfile.DIRTYPE
                tar.addfile(member)
            elif name in snapshot.links:
                member.type = tarfile.SYMTYPE
                member.linkname = snapshot.links[name]
                tar.addfile(member)
            elif name in snapshot.contents and first_name != name and stat.st_nlink > 1:
                member.type = tarfile.LNKTYPE
                member.linkname = first_name
                tar.addfile(member)
            elif name in snapshot.contents:
                member.size = stat.st_size
                with snapshot.contents[name].open("rb") as file:
                    tar.addfile(member, file)


def read_header(archive: Path) -> Header:
    """Return an archive's header, with the defaults for what is missing or invalid. Raises OSError."""
    with suppress(tarfile.TarError, KeyError, TypeError, ValueError), tarfile.open(archive, "r:") as tar:
        found = json.loads(tar.pax_headers["comment"])
        return Header(
            id=str(found["id"]),
            path=str(found["path"]),
            modified_ns=int(found["modified_ns"]),
            inputs_ns=int(found["inputs_ns"]),
            mode=int(found.get("mode", 0)),
        )
    return Header()


def append_outputs(
    archive: Path,
    output: Path | None,
    checkpoint: Path,
    *,
    are_missing: bool,
    names: Iterable[str] | None = None,
) -> None:
    """Append the second archive, if it has any entry, with all outputs or `names`. They may be changing."""
    if not (output or are_missing):
        return
    with archive.open("ab") as file, tarfile.open(fileobj=file, mode="w") as tar:
        if are_missing:
            _add_directory(tar, checkpoint, MISSING_ENTRY)
        if output:
            _add_outputs(tar, output, checkpoint, names)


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


def restore_mode(directory: Path, mode: int) -> None:
    """Set a directory's permissions. Its owner gets all, because the launcher must fill and move it."""
    directory.chmod((mode & 0o777) | 0o700)


def _record_time(member: tarfile.TarInfo, stat: os.stat_result) -> None:
    """Store nanoseconds, which build tools compare and tarfile's floats would round."""
    member.mtime = stat.st_mtime
    member.pax_headers = {"mtime": f"{Decimal(stat.st_mtime_ns).scaleb(-9):f}"}


def _restore_time(member: tarfile.TarInfo, target: Path) -> None:
    time_ns = int(Decimal(member.pax_headers.get("mtime", member.mtime)).scaleb(9))
    os.utime(target, ns=(time_ns, time_ns), follow_symlinks=False)


def _add_directory(tar: tarfile.TarFile, path: Path, entry: str) -> None:
    member = tarfile.TarInfo(entry)
    member.type = tarfile.DIRTYPE
    member.mode = 0o755
    with suppress(FileNotFoundError):
        stat = path.stat()
        member.mode = stat.st_mode
        _record_time(member, stat)
    tar.addfile(member)


def _add_outputs(tar: tarfile.TarFile, output: Path, checkpoint: Path, names: Iterable[str] | None) -> None:
    def remaining() -> Iterator[str]:
        for _ in range(COPY_ROUNDS):  # A later round finds what was renamed during the previous one.
            yield from sorted(listing_of(output).keys() - added)

    _add_directory(tar, output, OUTPUT_ENTRY)
    added: set[str] = set()
    for name in remaining() if names is None else names:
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
            _record_time(member, path.lstat())
            if is_inside:  # The next attempt's directory may have another path.
                member.linkname = os.path.relpath(target, path.parent.resolve())
            tar.addfile(member)
            return
        _warn_of_copy(name)
    if path.is_dir():
        os.scandir(path).close()  # Raises OSError where `listing_of` has skipped its entries.
        _add_directory(tar, path, entry)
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
        _record_time(member, before)
        copy.seek(0)
        tar.addfile(member, copy)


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
