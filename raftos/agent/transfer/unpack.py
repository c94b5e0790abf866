"""Extracts an untrusted tar archive into a directory that no other user can reach.

So the only symlinks are the archive's own. No path may lead through one, and a directory is never replaced.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
import tarfile
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import IO, cast
from urllib.parse import unquote_to_bytes

from blake3 import blake3

from raftos.agent.transfer import tree
from raftos.agent.transfer.pack import CHECKSUM, KEPT_XATTRS, PATCH, XATTR
from raftos.agent.transfer.tree import COPY_BYTES, Extent, Omitted, TransferError
from raftos.errors import RaftosError

MIN_FREE_BYTES = 256 << 20
_SET_ID = stat.S_ISUID | stat.S_ISGID
_ATTRIBUTE = re.compile(r"(?s)(?:\w+\.xattr|RHT)\.(.+)|SCHILY\.acl\.(.+)")


def require_free_space(folder: Path, size_bytes: int) -> None:
    """Raise TransferError unless the disk has `size_bytes` free, and a reserve beyond that."""
    if (free := shutil.disk_usage(folder).free) < size_bytes + MIN_FREE_BYTES:
        raise TransferError(
            f"the disk has {free >> 20} MiB free, and {size_bytes + MIN_FREE_BYTES >> 20} MiB are needed"
        )


class Unpacker:
    """Patches apply to the files in `base`, in place. Applying them again gives the same result.

    Without `metadata`, all files stay the daemon's own, to be a base later.
    """

    def __init__(self, root: Path, base: Path | None = None, *, metadata: bool = True) -> None:
        self._root = root
        self._base = base
        self._has_metadata = metadata
        self._folders: dict[Path, tarfile.TarInfo] = {}
        self.omitted: Omitted = {}

    def unpack(self, archive: IO[bytes]) -> None:
        """Extract an archive into the root. A decoding error is raised as `tarfile.ReadError`."""
        try:
            self._unpack(archive)
        except (TransferError, RaftosError, OSError):
            raise
        except Exception as error:  # tarfile passes on ValueError and the errors of each decompressor.
            raise tarfile.ReadError(str(error) or repr(error)) from error

    def _unpack(self, archive: IO[bytes]) -> None:
        """Extract every member, check that the archive is complete, and set the directories' metadata."""
        self._root.mkdir(0o700)
        with tarfile.open(fileobj=archive, encoding="utf-8") as tar:
            source = cast("IO[bytes]", tar.fileobj)
            while member := tar.next():
                tar.members.clear()  # type: ignore[attr-defined]
                require_free_space(self._root, 0)
                self._extract(member, source)
                if member.isreg():  # tarfile misplaces the end of a sparse member of over 8 GiB.
                    tar.offset = source.tell() + -source.tell() % tarfile.BLOCKSIZE
            # tarfile takes a truncated or damaged header for the end.
            source.seek(tar.offset)
            if source.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
                raise TransferError("the archive is truncated or damaged")
            while rest := source.read(COPY_BYTES):
                if rest.count(0) < len(rest):
                    raise TransferError("the archive has data after its end")
        if not self._folders:
            raise TransferError("the archive is empty")
        for folder in sorted(self._folders, reverse=True):
            self._set_metadata(folder, self._folders[folder])

    def _resolve(self, root: Path, name: str, member: tarfile.TarInfo) -> Path:
        """The path of a member below `root`. Missing parents are created, and get the member's owner."""
        parts = PurePosixPath(name).parts
        if name.startswith("/") or ".." in parts:
            raise TransferError(f"the archive has the path {name!r}, which leads outside the volume")
        path = root
        for part in parts:
            if path not in self._folders:
                with suppress(FileExistsError):
                    path.mkdir(0o700)
                if not stat.S_ISDIR(path.lstat().st_mode):
                    raise TransferError(f"the archive's path {name!r} leads through a link or a file")
                if root == self._root:
                    self._folders[path] = implied = tarfile.TarInfo()
                    implied.mode = 0o700
                    implied.uid = member.uid
                    implied.gid = member.gid
                    implied.mtime = member.mtime
            path /= part
        return path

    def _extract(self, member: tarfile.TarInfo, source: IO[bytes]) -> None:
        """Create the directory, link, file or FIFO that one member describes."""
        member.name = member.pax_headers.get("GNU.sparse.name", member.name)
        path = self._resolve(self._root, member.name, member)
        if member.isdir():
            if path not in self._folders and path != self._root:
                path.mkdir(0o700)
            self._folders[path] = member
            return
        if member.islnk() and self._root / member.linkname == path and os.path.lexists(path):
            return  # GNU tar stores a file that is listed twice as a link to itself.
        path.unlink(missing_ok=True)
        if member.islnk():
            os.link(self._resolve(self._root, member.linkname, member), path, follow_symlinks=False)
            return
        if member.isreg():
            self._write(path, member, source)
        elif member.issym():
            path.symlink_to(member.linkname)
        elif member.isfifo():
            os.mkfifo(path, 0o600)
        else:
            raise TransferError(
                f"{member.name!r} is a device or has an unknown type; remove it from the archive"
            )
        self._set_metadata(path, member)

    def _write(self, path: Path, member: tarfile.TarInfo, source: IO[bytes]) -> None:
        """Write a regular file's contents or apply its patch, and verify its checksum if there is a base."""
        size_bytes = int(member.pax_headers.get("GNU.sparse.realsize", member.size))
        extents = [(0, size_bytes)] if member.sparse is None else cast("list[Extent]", member.sparse)
        data_bytes = sum(length for _, length in extents)
        if any(min(each) < 0 or sum(each) > size_bytes for each in extents):
            raise TransferError(f"{member.name!r} has an invalid size in the archive")
        if is_patch := PATCH in member.pax_headers:
            old = self._base and self._resolve(self._base, member.name, member)
            if not old or not stat.S_ISREG(old.lstat().st_mode):
                raise TransferError(f"the archive has only the changes of {member.name!r}")
            old.chmod(0o600)
            os.link(old, path)
        require_free_space(self._root, data_bytes)
        source.seek(member.offset_data)
        with path.open("r+b" if is_patch else "x+b") as file:
            is_unchanged = is_patch and not data_bytes and path.stat().st_size == size_bytes
            file.truncate(size_bytes)
            for offset, length in extents:
                file.seek(offset)
                while left := offset + length - file.tell():
                    if not file.write(source.read(min(left, COPY_BYTES))):
                        raise TransferError("the archive is truncated")
            file.flush()
            # The sender has compared an unchanged file with the digests that were read from this disk.
            if self._base and not is_unchanged:
                found = tree.digests(file.fileno(), size_bytes, tree.block_size(size_bytes))
                if blake3(found).hexdigest() != member.pax_headers.get(CHECKSUM):
                    raise TransferError(f"the copy of {member.name!r} differs from the original")

    def _set_metadata(self, path: Path, member: tarfile.TarInfo) -> None:
        """Give an extracted path its owner, extended attributes, mode and modification time."""
        if not self._has_metadata:
            return
        mode = stat.S_IMODE(member.mode)
        if mode & _SET_ID and not member.isdir():  # The archive chooses the owner, and could choose root.
            mode &= ~_SET_ID
            self.omitted.setdefault("setuid and setgid bits", member.name)
        if os.geteuid() == 0:
            os.chown(path, member.uid, member.gid, follow_symlinks=False)
        for key, value in member.pax_headers.items():
            # GNU tar also writes ACLs that only repeat the mode. Those have no mask.
            if not (found := _ATTRIBUTE.fullmatch(key)) or (found[2] == "access" and "mask" not in value):
                continue
            name = found[1] or f"system.posix_acl_{found[2]}"
            if member.issym() or not name.startswith(KEPT_XATTRS) or XATTR + name not in member.pax_headers:
                self.omitted.setdefault(f"the attribute {name!r}", member.name)
            elif key.startswith(XATTR):
                os.setxattr(path, unquote_to_bytes(os.fsencode(name)), value.encode(errors="surrogateescape"))
        if not member.issym():
            path.chmod(mode)
        os.utime(path, (member.mtime, member.mtime), follow_symlinks=False)
