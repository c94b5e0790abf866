"""Copies files and trees to and from a session, as a tar stream through a command.

The receiver unpacks beside the destination, and moves the result into place only once it is complete. A
thread packs or unpacks the local side through a socket pair, which bounds the memory.
"""

from __future__ import annotations

import asyncio
import os
import posixpath
import shutil
import socket
import tarfile
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO

from raftos.client.files.excludes import Excludes
from raftos.client.files.own_state import without_home
from raftos.client.machines import collect
from raftos.client.sessions.streams import WRITE_BYTES
from raftos.common.durable import sync_paths
from raftos.errors import InvalidInput, NotFound, RaftosError
from raftos.rpc.machines import Execution

Execute = Callable[..., AsyncGenerator[Execution, None]]
MISSING = 3

# tar accepts an archive that ends between two members, so the last member is a marker. A disconnect ends
# the input, so the script can ignore signals and clean up. An existing destination keeps its mode.
# Read-only directories from an earlier copy are made writable, and cp restores their modes.
_RECEIVE = f"""
to=$1
[ ! -d "$to" ] || to=$to/$2
parent=${{to%/*}}/
[ -d "$parent" ] || {{ echo "there is no directory $parent" >&2; exit {MISSING}; }}
trap '' TERM PIPE
part=$(mktemp -d "$parent.raftos-XXXXXX")
trap 'find "$part" -type d ! -perm -700 -exec chmod u+rwx {{}} ";"; rm -rf "$part"' EXIT
tar -xpf - --no-same-owner --warning=no-timestamp -C "$part"
rm "$part/complete"
sync -f "$part" 2>/dev/null || true
[ ! -d "$part/item" ] || chmod u+w "$part/item"
[ -d "$to" ] || {{ mv -fT "$part/item" "$to"; exit; }}
chmod --reference="$to" "$part/item"
find "$part/item" -type d ! -perm -200 -printf './%P\\0' | (cd "$to"; xargs -0r chmod -f u+w || true)
cp -alfT "$part/item" "$to"
"""
_SEND = f"""
[ -e "$1" ] || {{ echo "there is no file $1" >&2; exit {MISSING}; }}
from=$(realpath "$1")
exec tar -cf - --hard-dereference --no-unquote -C "${{from%/*}}/" "./${{from##*/}}"
"""


async def upload(execute: Execute, local: str, path: str) -> None:
    """Copy a local file or tree into a session.

    Raises NotFound, InvalidInput, and RaftosError if a file cannot be read or written.
    """
    if not await asyncio.to_thread(os.path.exists, local):
        raise NotFound(f"there is no file {local}")

    async def archive() -> AsyncGenerator[bytes, None]:
        async with _piped(partial(_pack, Path(local))) as pipe:
            while data := await asyncio.get_running_loop().sock_recv(pipe, WRITE_BYTES):
                yield data

    argv = ["sh", "-ec", _RECEIVE, "sh", _remote(path), _name(local.replace(os.sep, "/"))]
    async with aclosing(archive()) as source:
        ran = await collect(execute(argv, input=source))
    _check(ran.exit_code, ran.stderr, ran.reason)


async def download(execute: Execute, path: str, local: str) -> None:
    """Copy a file or tree out of a session. Raises as `upload`."""
    path = _remote(path)
    target = Path(local)
    is_directory = local.endswith(("/", os.sep)) or await asyncio.to_thread(target.is_dir)
    parent = target if is_directory else target.parent
    if not parent.is_dir():
        raise NotFound(f"there is no directory {parent}{os.sep}")
    try:
        with tempfile.TemporaryDirectory(prefix=".raftos-", dir=parent) as part:
            item = Path(part, "item")
            errors = b""
            pages = execute(["sh", "-ec", _SEND, "sh", path])
            async with _piped(partial(_unpack, item)) as pipe, aclosing(pages):
                async for page in pages:
                    for piece in page.pieces:
                        if piece.stream == "stderr":
                            errors += piece.data
                        else:
                            await asyncio.get_running_loop().sock_sendall(pipe, piece.data)
                    if page.ended:
                        _check(page.exit_code, errors, page.reason)
            await asyncio.to_thread(_merge, item, target / _name(path) if is_directory else target)
    except (OSError, tarfile.TarError) as error:
        raise RaftosError(f"cannot copy to {local}: {error}") from error


def _remote(path: str) -> str:
    """Return a path that contains a slash, and that no program takes for an option."""
    return path if path.startswith("/") else f"./{'' if path == '~' else path.removeprefix('~/')}"


def _name(path: str) -> str:
    """Return the name that a source gets in an existing directory; `.` copies its contents."""
    name = posixpath.basename(path.rstrip("/"))
    return "." if name in {"", ".."} else name


def _check(exit_code: int | None, stderr: bytes, reason: str) -> None:
    """Raise unless the command in the session succeeded without a warning.

    A warning is a failure too, because tar exits with 0 after it skips a socket.
    """
    if exit_code != 0 or stderr:
        cause = stderr.decode(errors="replace").strip() or reason or f"exit code {exit_code}"
        raise (NotFound if exit_code == MISSING else RaftosError)(f"the copy failed in the session: {cause}")


@asynccontextmanager
async def _piped(work: Callable[[IO[bytes]], None]) -> AsyncIterator[socket.socket]:
    """Run `work` on a thread, and yield a socket to it.

    An error of `work` is raised, unless the block's error caused it.
    """
    ours, theirs = socket.socketpair()
    ours.setblocking(False)

    def run() -> None:
        with theirs, theirs.makefile("rwb") as file:
            work(file)  # type: ignore[arg-type]

    worker = asyncio.create_task(asyncio.to_thread(run))
    try:
        with ours, suppress(ConnectionError):  # The thread closed its end, and has the cause.
            yield ours
    finally:
        await asyncio.gather(worker, return_exceptions=True)
    await worker


def _pack(source: Path, file: IO[bytes]) -> None:
    """Write a file or tree to a tar stream as `item`, followed by the marker `complete`."""
    excludes = without_home(Excludes(), source, prefix="/item")
    try:
        with tarfile.open(fileobj=file, mode="w|", format=tarfile.GNU_FORMAT) as archive:
            left = [(source.resolve(), "item")]
            while left:
                path, name = left.pop()
                if excludes.match(f"/{name}", is_folder=path.is_dir()):
                    continue
                if not (path.is_symlink() or path.is_file() or path.is_dir()):
                    raise _special(path)
                archive.add(path, name, recursive=False)
                if path.is_dir() and not path.is_symlink():
                    left += [(child, f"{name}/{child.name}") for child in path.iterdir()]
            archive.addfile(tarfile.TarInfo("complete"))
    except OSError as error:
        raise RaftosError(f"cannot copy {source}: {error}") from error


def _unpack(item: Path, file: IO[bytes]) -> None:
    """Unpack the archive's first member as `item`. Each other one must be in a directory unpacked before."""
    directories: dict[str, tuple[Path, tarfile.TarInfo]] = {}
    files = []
    with tarfile.open(fileobj=file, mode="r|") as archive:
        for member in archive:
            parent, name = posixpath.split(member.name)
            if not directories:
                path = item
            elif parent in directories and Path(name).name == name:
                path = directories[parent][0] / name
            else:
                raise InvalidInput(f"the session sent {member.name!r}, which is outside the copied directory")
            if member.isdir():
                path.mkdir()
                directories[member.name] = path, member
            elif member.issym() and directories:
                path.symlink_to(member.linkname)
            elif member.isfile() and (content := archive.extractfile(member)):
                with path.open("xb") as copy:
                    shutil.copyfileobj(content, copy)
                _set_attributes(path, member)
                files.append(path)
            else:
                raise _special(member.name)
    for path, member in reversed(directories.values()):
        _set_attributes(path, member)
    file.read()  # The padding after the last member.
    sync_paths(files)  # Before they replace others.


def _set_attributes(path: Path, member: tarfile.TarInfo) -> None:
    os.utime(path, (member.mtime, member.mtime))
    # A directory stays writable, so that it can be moved.
    path.chmod(member.mode & 0o777 | (0o700 if member.isdir() else 0))


def _special(path: object) -> InvalidInput:
    """Return the error for a special file, which cannot be copied."""
    return InvalidInput(
        f"{path} is not a file, directory or link, so nothing was copied; use rsync to skip it"
    )


def _merge(source: Path, target: Path) -> None:
    """Move a file or tree into place, merging directories that exist."""
    if source.is_dir() and not source.is_symlink() and target.is_dir():
        for child in source.iterdir():
            _merge(child, target / child.name)
    else:
        source.replace(target)
