"""`raftos fs mount`: a folder of the cluster as a local directory."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import click

from raftos.errors import Conflict, InvalidInput, RaftosError
from raftos_cli.common.base import Command, Invocation, pass_invocation
from raftos_cli.fs.paths import remote, remote_paths


@click.command(
    "mount",
    cls=Command,
    examples="""
        raftos fs mount /docs ~/docs
        raftos fs mount /photos /mnt/photos --read-only
    """,
)
@click.argument("path", shell_complete=remote_paths)
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, readable=False))
@click.option("--read-only", is_flag=True, help="Reject writes.")
@click.option("--cache", is_flag=True, help="Exit 1 if any write failed. Appends and edits work without it.")
@pass_invocation
def mount(run: Invocation, path: str, directory: Path, read_only: bool, cache: bool) -> None:
    """Mount a folder on an empty local directory.

    Needs Linux and FUSE 3, and runs until Ctrl-C or SIGTERM. Writes are buffered in RAFTOS_HOME, and are
    durable when close or fsync returns.
    """
    if sys.platform == "linux":
        from raftos.client import contexts
        from raftos.client.mount.buffers import BufferDirectory, left_unsent
        from raftos.client.mount.filesystem import FileSystem
        from raftos.client.mount.metadata import Metadata
        from raftos.client.mount.open_file import Mount
        from raftos.client.mount.store import Store
        from raftos.common.home import home
        from raftos_cli.fs import fuse

        def warn(message: str) -> None:
            with suppress(OSError):  # The terminal may be gone.
                run.output.warn(message)

        fuse.check_mount_point(directory)
        fuse.check_installation()
        path, directory = remote(path), directory.resolve()
        with run.client() as client:
            if client.files.status(path).kind != "folder":
                raise Conflict(f"{path} is a file; only a folder can be mounted")
        _report_unsent(left_unsent(home()), warn)
        with closing(Store(contexts.resolve(run.endpoints, run.context), run.timeout_s)) as store:
            shared = Mount(store, Metadata(store, path), BufferDirectory(home()), warn)
            files = FileSystem(shared, path, directory, fuse.caller, read_only=read_only)
            mounted = f"Mounted {path} on {directory}. Ctrl-C unmounts it."
            try:
                fuse.serve(files, directory, lambda: run.output.say(mounted), warn)
            finally:
                files.close()
                unsent = shared.buffers.close()
        _report_unsent(unsent, warn)
        if unsent and (files.lost or cache):
            raise RaftosError(f"files not stored: {len(unsent)}; their contents are in {shared.buffers.path}")
    else:
        raise InvalidInput("`fs mount` needs Linux; here, use rclone with `raftos token show --s3`")


def _report_unsent(unsent: dict[Path, str], warn: Callable[[str], None]) -> None:
    for file, path in unsent.items():
        warn(f"unsent data; store or delete it: {shlex.join(('raftos', 'fs', 'put', str(file), path))}")
