"""`raftos fs warm`: prefetch files from the cold tier."""

from __future__ import annotations

import click

from raftos_cli.common.base import Command, Invocation, pass_invocation
from raftos_cli.common.sizes import counted, readable_size
from raftos_cli.fs.paths import matching, outermost, remote, remote_paths

STEP_TIMEOUT_S = 60.0


@click.command("warm", cls=Command, examples="raftos fs warm /photos")
@click.argument("path", shell_complete=remote_paths)
@pass_invocation
def warm(run: Invocation, path: str) -> None:
    """Move a file or folder to the hot tier.

    Acts on every live replica, and returns when the contents have moved.
    """
    from raftos.client.files import Warmed

    with run.client(run.chosen_timeout_s or STEP_TIMEOUT_S) as client:
        warmed = [client.files.warm(each) for each in outermost(matching(client, [path]))]
    done = Warmed(remote(path), sum(each.files for each in warmed), sum(each.moved_bytes for each in warmed))
    run.output.data(
        done, lambda: f"{counted(done.files, 'file')} warmed, {readable_size(done.moved_bytes)} moved"
    )
