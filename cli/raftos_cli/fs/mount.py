"""`raftos fs mount`: a folder of the cluster as a local directory."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import click

from raftos.errors import Conflict, InvalidInput, RaftosError
from raftos_cli.common.base import Command, Duration, Invocation, pass_invocation
from raftos_cli.common.sizes import Size
from raftos_cli.fs.paths import remote, remote_paths


@click.command(
    "mount",
    cls=Command,
    examples="""
        raftos fs mount /docs ~/docs
        raftos fs mount /photos /mnt/photos --read-only
        raftos fs mount /team /mnt/team --allow-other --sync-appends 5s
    """,
)
@click.argument("path", shell_complete=remote_paths)
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, readable=False))
@click.option("--read-only", is_flag=True, help="Reject writes.")
@click.option("--allow-other", is_flag=True, help="Let other local users in. Stores owners, enforces modes.")
@click.option("--sync-appends", type=Duration(), help="Store growing files this often; readers follow them.")
@click.option("--cache-size", type=Size(), default="1GiB", show_default=True, help="Limit the disk cache.")
@click.option("--cache-missing", is_flag=True, help="Cache missing names. Others' new files appear later.")
@click.option("--local-locks", is_flag=True, help="Lock files only against programs on this mount.")
@pass_invocation
def mount(run: Invocation, /, path: str, directory: Path, **options: Any) -> None:
    """Mount a folder on an empty local directory.

    Needs Linux and FUSE 3, and runs until Ctrl-C or SIGTERM. Writes are buffered in RAFTOS_HOME, and are
    durable when close or fsync returns. Exits 1 if a write was not stored.
    """
    if sys.platform == "linux":
        import asyncio

        from raftos.client import contexts
        from raftos.client.blocking import new_client_loop
        from raftos.client.core import Core
        from raftos.common.home import home
        from raftos.mount.buffers import BufferDirectory, left_unsent
        from raftos_cli.fs import fuse

        def warn(message: str) -> None:
            with suppress(OSError):  # The terminal may be gone.
                run.output.warn(message)

        fuse.check_mount_point(directory)
        fuse.check_installation()
        path = remote(path)
        directory = directory.resolve()
        with run.client() as client:
            if client.files.status(path).kind != "folder":
                raise Conflict(f"{path} is a file; only a folder can be mounted")
        _report_unsent(left_unsent(home()), warn)
        core = Core(
            contexts.resolve(run.endpoints, run.context), timeout_s=run.timeout_s, attempt_timeout_s=1.0
        )
        buffers = BufferDirectory(home())
        mounted = partial(run.output.say, f"Mounted {path} on {directory}. Ctrl-C unmounts it.")
        try:
            with asyncio.Runner(loop_factory=new_client_loop) as runner:
                runner.run(fuse.serve(core, path, directory, fuse.Options(**options), buffers, mounted, warn))
        finally:
            unsent = buffers.close()
            _report_unsent(unsent, warn)
        if unsent:
            raise RaftosError(f"files not stored: {len(unsent)}; their contents are in {buffers.path}")
    else:
        raise InvalidInput("`fs mount` needs Linux; here, use rclone with `raftos token show --s3`")


def _report_unsent(unsent: dict[Path, str], warn: Callable[[str], None]) -> None:
    """Warn of each buffered file that was not stored, with the command that uploads it."""
    for file, path in unsent.items():
        warn(
            f"unsent data; to compare it: {shlex.join(('raftos', 'fs', 'put', str(file), path + '.unsent'))}"
        )
