"""The format of a stored checkpoint, and its restoration.

An index in JSON lists the entries of both directories, and each file as blocks that are named by their hash.
The blocks are in packs, which later checkpoints share. What no block covers is a hole.
"""

from __future__ import annotations

import hashlib
import json
import os
import stat
import tempfile
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import IO, NotRequired, TypedDict

from raftos.launcher.api import JobError
from raftos.launcher.snapshot import ROOTS

FORMAT = 1
PREFIX = b'{"format":'
"""How an index begins. A checkpoint of 0.11.0 begins with a tar header."""
DIGEST_CHARACTERS = 40
"""160 bits of SHA-256 rule out a collision, and keep the index small."""


class Entry(TypedDict):
    mode: int
    modified_ns: int
    link: NotRequired[str]
    size_bytes: NotRequired[int]
    blocks: NotRequired[dict[str, str]]
    """The digest of the block at each offset."""
    same_file_as: NotRequired[str]
    """For a hard link: the file's name that sorts first."""


class Pack(TypedDict):
    size_bytes: int
    blocks: dict[str, list[int]]
    """The offset and length of each block that is still in use, by digest."""


class Index(TypedDict):
    format: int
    id: str
    """Random, so that no two checkpoints share a folder of packs."""
    path: str
    """The real path under which all of it was written; empty if there were several."""
    inputs_ns: int
    """The modification time of the job's inputs."""
    entries: dict[str, Entry]
    packs: dict[str, Pack]


def new_index(path: str, inputs_ns: int) -> Index:
    return Index(format=FORMAT, id=os.urandom(8).hex(), path=path, inputs_ns=inputs_ns, entries={}, packs={})


def encode(index: Index) -> bytes:
    return json.dumps(index, separators=(",", ":")).encode()


def digest_of(block: bytes) -> str:
    return hashlib.sha256(block).hexdigest()[:DIGEST_CHARACTERS]


def restore(content: bytes, scratch: Path, download: Callable[[str, IO[bytes]], None]) -> Index:
    """Fill the empty ROOTS from an encoded index, and return it. Raises JobError, OSError."""
    try:
        index: Index = json.loads(content)
        if index["format"] != FORMAT:
            raise JobError("a later version of raftos stored the checkpoint; upgrade this node")
        _create_entries(index, scratch)
        _fill_files(index, scratch, download)
        for name, entry in index["entries"].items():  # Last, because each new entry changes its directory.
            if stat.S_ISREG(entry["mode"]):
                (scratch / name).chmod(entry["mode"] & 0o777)
            os.utime(scratch / name, ns=(entry["modified_ns"], entry["modified_ns"]), follow_symlinks=False)
    except (KeyError, TypeError, ValueError) as error:
        raise JobError(f"the stored checkpoint is damaged: {error}") from error
    return index


def restore_mode(directory: Path, mode: int) -> None:
    """Set a directory's permissions. Its owner gets all, because the launcher must fill and move it."""
    directory.chmod((mode & 0o777) | 0o700)


def _create_entries(index: Index, scratch: Path) -> None:
    """Create the directories and links, and each file as one hole."""
    directories: set[str] = set()
    files: set[str] = set()
    for name, entry in sorted(index["entries"].items()):
        parent, _, last = name.rpartition("/")
        # Other users may be able to write the index.
        if name not in ROOTS and (parent not in directories or last in {"", ".", ".."}):
            raise JobError(f"the stored checkpoint has {name!r}, which is outside it")
        target = scratch / name
        if stat.S_ISDIR(entry["mode"]):
            target.mkdir(exist_ok=name in ROOTS)
            restore_mode(target, entry["mode"])
            directories.add(name)
        elif original := entry.get("same_file_as"):
            if original not in files:
                raise JobError(f"the stored checkpoint links to {original!r}, which is outside it")
            target.hardlink_to(scratch / original)
        elif stat.S_ISREG(entry["mode"]):
            with target.open("xb") as file:
                file.truncate(entry["size_bytes"])
            files.add(name)
        else:
            target.symlink_to(entry["link"])


def _fill_files(index: Index, scratch: Path, download: Callable[[str, IO[bytes]], None]) -> None:
    places: dict[str, list[tuple[str, int]]] = defaultdict(list)
    for name, entry in index["entries"].items():
        if stat.S_ISREG(entry["mode"]):
            for offset, digest in entry["blocks"].items():
                places[digest].append((name, int(offset)))
    for number, pack in index["packs"].items():
        with tempfile.TemporaryFile(dir=scratch) as packed:
            download(number, packed)
            for digest, (start, length) in pack["blocks"].items():
                packed.seek(start)
                block = packed.read(length)
                if digest_of(block) != digest:
                    raise ValueError(f"pack {number} was changed")
                for name, at in places.pop(digest):
                    with (scratch / name).open("r+b") as file:
                        file.seek(at)
                        file.write(block)
    if places:
        raise ValueError("a block is missing")
