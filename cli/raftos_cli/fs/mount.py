"""`raftos fs mount`: a folder of the cluster as a local directory."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import click

from raftos.errors import Conflict, InvalidInput
from raftos_cli.common.base import Command, Invocation, pass_invocation
from raftos_cli.fs.paths import remote, remote_paths

CACHE_WARNING = (
    "Warning: with --cache a file is uploaded after it is closed, even after fsync, and concurrent writers "
    "can mix their versions."
)


@click.command(
    "mount",
    cls=Command,
    examples="""
        raftos fs mount /docs ~/docs
        raftos fs mount /photos /mnt/photos --read-only
    """,
)
@click.argument("path", shell_complete=remote_paths)
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@click.option("--read-only", is_flag=True, help="Reject writes.")
@click.option("--cache", is_flag=True, help="Allow appends and in-place edits; uploads happen after close.")
@pass_invocation
def mount(run: Invocation, path: str, directory: Path, read_only: bool, cache: bool) -> None:
    """Mount a folder on an empty local directory.

    Needs Linux, rclone and FUSE, and runs until Ctrl-C or SIGTERM. Without --cache, files are written from
    start to end, and are durable when close returns.
    """
    if sys.platform == "linux":
        from raftos_cli.fs import rclone

        rclone.check_mount_point(directory)
        rclone.check_installation()
        path = remote(path)
        with run.client() as client:
            if client.files.status(path).kind != "folder":
                raise Conflict(f"{path} is a file; only a folder can be mounted")
            keys, authority = client.access.s3_keys(), client.access.authority()
        if cache:
            run.output.say(CACHE_WARNING)
        if not read_only and not rclone.stores_empty_directories():
            run.output.say("Warning: this rclone does not store empty directories; install a newer one.")
        mounted = rclone.Mount(path, directory.resolve(), run.output.say)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:  # As under nohup.
                signal.signal(number, lambda *_: mounted.request_stop())
        mounted.run(keys, authority, read_only=read_only, cache=cache)
    else:
        raise InvalidInput("`fs mount` needs Linux; here, use rclone with `raftos token show --s3`")
