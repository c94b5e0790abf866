"""Writes a directory as a pax archive, with GNU's sparse format 1.0.

Against the **signature** of an earlier copy, a file that the copy has becomes a **patch**: a sparse member
whose holes stand for unchanged blocks. Every file then also carries a checksum of its whole contents.
"""

from __future__ import annotations

import os
import sqlite3
import stat
import tarfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from blake3 import blake3

from raftos.agent.transfer import tree
from raftos.agent.transfer.tree import DIGEST_BYTES, Entry, Extent, Omitted, TransferError

PATCH = "RAFTOS.patch"
CHECKSUM = "RAFTOS.checksum"
XATTR = "SCHILY.xattr."
KEPT_XATTRS = ("user.", "system.posix_acl_")
_TYPES = {
    stat.S_IFREG: tarfile.REGTYPE, stat.S_IFDIR: tarfile.DIRTYPE,
    stat.S_IFLNK: tarfile.SYMTYPE, stat.S_IFIFO: tarfile.FIFOTYPE,
}  # fmt: skip


def sign(root: Path, signature: sqlite3.Connection) -> None:
    """Store the digests of all files' blocks."""
    with signature:
        signature.execute("CREATE TABLE files (name BLOB PRIMARY KEY, block_bytes, digests)")
        for name, status, handle, first_name, _ in tree.walk(root):
            if stat.S_ISREG(status.st_mode) and not first_name:
                block_bytes = tree.block_size(status.st_size)
                with Path(handle).open("rb") as file:
                    row = (
                        os.fsencode(name),
                        block_bytes,
                        tree.digests(file.fileno(), status.st_size, block_bytes),
                    )
                signature.execute("INSERT INTO files (name, block_bytes, digests) VALUES (?, ?, ?)", row)


def pack(
    root: Path, signature: sqlite3.Connection | None = None, omitted: Omitted | None = None
) -> Iterator[bytes]:
    """Yield a directory as a pax archive, and add to `omitted` what it cannot hold.

    With a `signature`, only the changed blocks of the files that it lists are included.
    """
    omitted = {} if omitted is None else omitted
    for entry in tree.walk(root):
        if stat.S_ISSOCK(entry.status.st_mode):
            omitted.setdefault("sockets", entry.name)
            continue
        try:
            member = _member_of(entry, omitted)
            if member.isreg():
                with Path(entry.handle).open("rb") as file:
                    yield from _pack_file(member, file.fileno(), entry.status.st_size, signature)
            else:
                yield _header(member)
        except OSError as error:
            raise TransferError(f"cannot read {entry.name!r}: {error.strerror}") from error
    yield bytes(2 * tarfile.BLOCKSIZE)


def _member_of(entry: Entry, omitted: Omitted) -> tarfile.TarInfo:
    """Build the tar header for a directory entry, with the extended attributes that are copied."""
    member = tarfile.TarInfo(entry.name)
    status = entry.status
    if (kind := _TYPES.get(stat.S_IFMT(status.st_mode))) is None:
        raise TransferError(f"{entry.name!r} is a device, which cannot be copied; remove it")
    member.type = tarfile.LNKTYPE if entry.first_name else kind
    member.linkname = entry.symlink_target or entry.first_name
    member.mode = stat.S_IMODE(status.st_mode)
    member.mtime = status.st_mtime
    member.uid = status.st_uid
    member.gid = status.st_gid
    member.pax_headers = headers = {}
    for name in () if member.islnk() else os.listxattr(entry.handle):
        if name.startswith(KEPT_XATTRS):
            key = XATTR + name.replace("%", "%25").replace("=", "%3D")
            headers[key] = os.getxattr(entry.handle, name).decode(errors="surrogateescape")
        else:
            omitted.setdefault(f"the attribute {name!r}", entry.name)
    return member


def _pack_file(
    member: tarfile.TarInfo, file: int, size_bytes: int, signature: sqlite3.Connection | None
) -> Iterator[bytes]:
    """Yield a regular file's header and data, without its holes and the blocks that `signature` has."""
    headers = dict(member.pax_headers)
    block_bytes = tree.block_size(size_bytes)
    blocks: Iterable[int] = tree.data_blocks(file, size_bytes, block_bytes)
    if signature:
        query = "SELECT digests FROM files WHERE name = ? AND block_bytes = ?"
        new = tree.digests(file, size_bytes, block_bytes)
        headers[CHECKSUM] = blake3(new).hexdigest()
        for (old,) in signature.execute(query, (os.fsencode(member.name), block_bytes)):
            padded = old.ljust(len(new), b"\0")
            headers[PATCH] = "1"
            places = (slice(at, at + DIGEST_BYTES) for at in range(0, len(new), DIGEST_BYTES))
            blocks = [number for number, place in enumerate(places) if padded[place] != new[place]]
    extents = _extents(blocks, block_bytes, size_bytes)
    sparse_map = b""
    member.size = sum(length for _, length in extents)
    if member.size < size_bytes:
        lines = (b"%d\n%d\n" % each for each in (*extents, (size_bytes, 0)))
        sparse_map = b"%d\n%b" % (len(extents) + 1, b"".join(lines))
        sparse_map += _padding(len(sparse_map))
        sparse = {"major": "1", "minor": "0", "name": member.name, "realsize": str(size_bytes)}
        headers |= {f"GNU.sparse.{key}": value for key, value in sparse.items()}
        member.name = "./GNUSparseFile.0/data"
        member.size = member.size + len(sparse_map)
    member.pax_headers = headers
    yield _header(member) + sparse_map
    for extent in extents:
        yield from tree.read_extent(file, *extent)
    yield _padding(member.size)


def _extents(blocks: Iterable[int], block_bytes: int, size_bytes: int) -> list[Extent]:
    """Merge ascending block numbers into contiguous byte ranges."""
    extents: list[Extent] = []
    for offset in (number * block_bytes for number in blocks):
        start = extents.pop()[0] if extents and sum(extents[-1]) == offset else offset
        extents.append((start, min(offset + block_bytes, size_bytes) - start))
    return extents


def _header(member: tarfile.TarInfo) -> bytes:
    return member.tobuf(tarfile.PAX_FORMAT, "utf-8")


def _padding(size_bytes: int) -> bytes:
    """Return the zeros that pad this many bytes to a whole tar block."""
    return bytes(-size_bytes % tarfile.BLOCKSIZE)
