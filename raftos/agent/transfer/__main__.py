"""Runs one step of a transfer: `python -m raftos.agent.transfer ACTION PATH DIRECTORY...`.

It runs as the daemon's user, because a container's files can have any owner, and reaches the file store with
its task's credential. A copy is built beside the volume's directory, and gets that name only once it is
complete and durable. Every step can be repeated.
"""

from __future__ import annotations

import io
import json
import os
import shutil
import sqlite3
import sys
import tarfile
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import IO

from raftos.agent.transfer.encrypted import DecryptingReader, frames
from raftos.agent.transfer.pack import pack, sign
from raftos.agent.transfer.tree import COPY_BYTES, Omitted, TransferError
from raftos.agent.transfer.unpack import Unpacker, require_free_space
from raftos.agent.trees import remove_tree
from raftos.backup.cipher import Cipher
from raftos.client import Client
from raftos.common.durable import sync_filesystem, sync_folder
from raftos.errors import RaftosError
from raftos.launcher.api import Api, JobError
from raftos.state.domains.tasks.instance import SECOND_TRANSFER_KEY, STAGING, TRANSFER_KEY, TRANSFER_WARNING

TIMEOUT_S = 120
CIPHER = Cipher(
    bytes.fromhex(os.environ.get(TRANSFER_KEY, "")) or None,
    second_key=bytes.fromhex(os.environ.get(SECOND_TRANSFER_KEY, "")),
)


def archive_blocks(
    data: Path, path: str, omitted: Omitted, signature: sqlite3.Connection | None = None
) -> Iterator[bytes]:
    """Yield the archive of the directory `data`, as it is to be stored at `path`."""
    try:
        yield from frames(pack(data, signature, omitted), CIPHER, path)
    except OSError as error:
        raise TransferError(f"cannot read {data}: {error.strerror}") from error


def decrypted(file: IO[bytes], path: str) -> IO[bytes]:
    """Return a reader of a stored file's plain contents."""
    return io.BufferedReader(DecryptingReader(file, CIPHER, path)) if CIPHER.encrypts else file


def download(client: Client, path: str, folder: Path, unpacker: Unpacker) -> None:
    """Extract an archive into a new `folder`, and make that durable."""
    remove_tree(folder)
    folder.parent.mkdir(0o700, exist_ok=True)
    folder.mkdir(0o700)
    descriptor = os.open(folder, os.O_RDONLY)  # `syncfs` reports the write errors from now on.
    with client.files.open(path, "rb") as archive:
        require_free_space(folder, archive.seek(0, io.SEEK_END))
        archive.seek(0)
        unpacker.unpack(decrypted(archive, path))
    try:
        sync_filesystem(descriptor)
    except OSError as error:
        raise TransferError(f"cannot write to the disk: {error.strerror}") from error
    os.close(descriptor)


def run(client: Client, action: str, path: str, data: Path, omitted: Omitted) -> None:
    """Run a step for one volume, and add to `omitted`."""
    staging = Path(f"{data.parent}{STAGING}")
    local = Path(f"{data.parent.name}.signature")
    first = staging / "first"
    final = staging / "final"
    remote = f"{path}.signature"
    match action:
        case "export" | "upload":
            # For a restricted user, the SDK would first store the whole archive on this node.
            Api().upload_stream(
                path, partial(archive_blocks, data, path, omitted if action == "export" else {})
            )
        case "download":
            download(client, path, first, Unpacker(first / "data", metadata=False))
            with closing(sqlite3.connect(local)) as signature:
                sign(first / "data", signature)
            with local.open("rb") as source, client.files.open(remote, "wb") as file:
                file.writelines(frames(iter(partial(source.read, COPY_BYTES), b""), CIPHER, remote))
        case "upload_rest":
            with client.files.open(remote, "rb") as stored, local.open("wb") as target:
                shutil.copyfileobj(decrypted(stored, remote), target)
            with (
                closing(sqlite3.connect(local)) as signature,
                client.files.open(f"{path}.rest", "wb") as file,
            ):
                file.writelines(archive_blocks(data, f"{path}.rest", omitted, signature))
        case _:
            unpacker = Unpacker(final / "data", None if action == "import" else first / "data")
            if not data.exists():
                download(client, path if action == "import" else f"{path}.rest", final, unpacker)
                final.rename(data.parent)
            sync_folder(staging.parent)
            omitted.update(unpacker.omitted)


def main(action: str, path: str, *directories: str) -> str | None:
    """Run a step for each directory. Return the error message, or None on success."""
    omitted: Omitted = {}
    try:
        with Client(timeout_s=TIMEOUT_S) as client:
            for number, data in enumerate(directories):
                archive = path if action in {"export", "import"} else f"{path}/{number}"
                run(client, action, archive, Path(data), omitted)
    except tarfile.TarError as error:
        cause = str(error).splitlines()[0].rstrip(":")
        return f"{path} is not a complete tar, tar.gz, tar.bz2 or tar.xz archive ({cause})"
    except (TransferError, JobError, RaftosError, OSError) as error:
        return str(error)
    kinds = ", ".join(f"{kind} (first at {name!r})" for kind, name in sorted(omitted.items()))
    if warning := "; ".join(
        filter(None, (os.environ.get(TRANSFER_WARNING), kinds and f"not copied: {kinds}"))
    ):
        Path(os.environ["RAFTOS_RESULT"]).write_text(json.dumps(warning[:1_000]), "ascii")
    return None


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
