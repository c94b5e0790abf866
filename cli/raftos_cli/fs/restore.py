"""`raftos fs restore` and `fs ls --deleted`: finding and undoing deletions and overwrites."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import TYPE_CHECKING

import click

from raftos.errors import RaftosError
from raftos_cli.common.base import Command, Invocation, Moment, WholeNumber, pass_invocation
from raftos_cli.common.follow import exact_time, timestamp
from raftos_cli.common.output import Column, print_table
from raftos_cli.common.sizes import counted, readable_size
from raftos_cli.fs.destinations import lasting_parents
from raftos_cli.fs.listing import print_items
from raftos_cli.fs.paths import reject_pattern, remote, remote_paths, report_age

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.client.files import RestoredFiles
    from raftos.state.domains.files import DeletedFile

REASONS = {
    "not_retained": "its version of that time has expired or was purged",
    "changed": "another client changed it during the restore",
    "blocked": "another file or folder is in its way; move that, or use --to with a new folder",
    "over_quota": "it exceeds a folder's quota; raise that with `raftos fs set`",
    "too_long": "its path is too long",
    "denied": "files were moved to a path that you cannot read",
}
SHOWN_MOVES = 5


def list_deleted(run: Invocation, path: str, *, stale: bool) -> None:
    """Print the deleted files that are retained at or under a path."""
    with run.client() as client:
        reject_pattern(client, path, stale=stale)
        count = print_items(
            run, client.files.deleted(path, stale=stale), _print_deleted, name=attrgetter("path")
        )
        report_age(run, client, [path] if stale else [])
    if not count:
        run.output.say(f"No deleted files are retained at or under {path!r}.")


def _print_deleted(found: Sequence[DeletedFile]) -> None:
    columns = [
        Column("PATH"),
        Column("SIZE", number=True),
        Column("VERSION", number=True),
        Column("DELETED"),
        Column("RETAINED UNTIL"),
    ]
    rows = (
        (
            each.path,
            readable_size(each.size_bytes),
            each.version,
            timestamp(each.deleted_ms),
            timestamp(each.expires_ms),
        )
        for each in found
    )
    print_table(columns, list(rows))


@click.command(
    "restore",
    cls=Command,
    examples="""
        raftos fs restore /docs/old.md
        raftos fs restore /docs/README.md --version 2
        raftos fs restore /photos --to /photos-before
        raftos fs restore /docs --at 10m --dry-run
        raftos fs restore /docs --at 10m --follow-moves
    """,
)
@click.argument("path", shell_complete=remote_paths)
@click.option("--version", type=WholeNumber(1), metavar="N", help="Restore this version of a file.")
@click.option("--to", metavar="PATH", help="Restore to a different path.")
@click.option(
    "--at",
    type=Moment(),
    metavar="TIME",
    help="Restore the files deleted or overwritten since this date, or this long ago.",
)
@click.option("--dry-run", is_flag=True, help="With --at, only list the changes.")
@click.option("--follow-moves", is_flag=True, help="With --at, copy moved files to their paths of that time.")
@pass_invocation
def restore(
    run: Invocation,
    path: str,
    version: int | None,
    to: str | None,
    at: int | None,
    dry_run: bool,
    *,
    follow_moves: bool = False,
) -> None:
    """Restore a deleted path, an old version, or a folder at a time.

    --at deletes no newer file. With --to, it copies all files of that time. It exits 1 if
    some cannot be restored, and can be repeated.
    """
    destination = None if to is None else remote(to)
    if at is None:
        if dry_run:
            raise click.UsageError("--dry-run needs --at")
        if follow_moves:
            raise click.UsageError("--follow-moves needs --at")
        with run.client() as client, lasting_parents(client, [destination or remote(path)]):
            known = client.files.restore(remote(path), version=version, to=destination)
        run.output.data(known, lambda: f"{known.path} is back, {readable_size(known.size_bytes)}")
        return
    if version is not None:
        raise click.UsageError("specify either --at or --version")
    run.output.say(f"{'Comparing' if dry_run else 'Restoring'} {remote(path)} as of {exact_time(at)}.")
    with run.client() as client:
        restored = client.files.restore_at(
            remote(path), at, to=destination, dry_run=dry_run, follow_moves=follow_moves
        )
        _warn_of_moves(run, restored, follow_moves=follow_moves)
        if not (restored.created or restored.replaced or restored.skipped):
            _warn_of_other_times(run, client, remote(path))
    _report(run, restored, dry_run=dry_run)


def _warn_of_moves(run: Invocation, restored: RestoredFiles, *, follow_moves: bool) -> None:
    """Warn that files were moved since the time of the restore, and may have been missed."""
    if not restored.are_moves_known:
        run.output.warn("the history of moves does not reach back to that time, so moved files may be missed")
    if not restored.moves or (follow_moves and (restored.created or restored.replaced)):
        return
    shown = ", ".join(f"{_named(each.path)} to {_named(each.to)}" for each in restored.moves[:SHOWN_MOVES])
    more = ", ..." if len(restored.moves) > SHOWN_MOVES else ""
    option = "" if follow_moves else ", and add --follow-moves"
    run.output.warn(
        f"{counted(len(restored.moves), 'move')} since that time: {shown}{more}; "
        f"to restore moved files, give the path that they had then{option}"
    )


def _named(path: str | None) -> str:
    """Quote a path for a message; None stands for one that the caller cannot read."""
    return "a path that you cannot read" if path is None else repr(path)


def _warn_of_other_times(run: Invocation, client: Client, path: str) -> None:
    """Name what is retained, after a restore that found nothing to do."""
    try:
        deleted = next(iter(client.files.deleted(path)), None)
        if deleted is not None:
            run.output.warn(
                f"files of other times are retained, such as {deleted.path!r}, deleted at "
                f"{exact_time(deleted.deleted_ms)}; choose a time from `raftos fs ls --deleted`"
            )
        elif client.files.retained_bytes(path):
            run.output.warn("versions of other times are retained; `raftos fs log` lists those of a file")
    except RaftosError as error:
        run.output.warn(f"cannot check for files of other times: {error.message}")


def _report(run: Invocation, restored: RestoredFiles, *, dry_run: bool) -> None:
    """Print what a restore to a time changed. Raises RaftosError if it skipped paths."""
    lines = [
        *(f"mkdir {path}" for path in restored.folders),
        *(f"create {path}" for path in restored.created),
        *(f"replace {path}" for path in restored.replaced),
    ]
    run.output.data([restored] if run.format == "jsonl" else restored, lambda: "\n".join(lines) or None)
    files = counted(len(restored.created) + len(restored.replaced), "file")
    run.output.say(f"Would restore {files}." if dry_run else f"Restored {files}.")
    if restored.replaced and restored.started_ms:
        run.output.say(f"To bring back the replaced versions, use --at {exact_time(restored.started_ms)}")
    if restored.is_beyond_retention:
        run.output.warn(
            "that time is beyond the folder's retention, or a subfolder's; only a backup has expired files"
        )
    for path, outcome in restored.skipped.items():
        run.output.warn(f"cannot restore {path!r}: {REASONS[outcome]}")
    if restored.skipped:
        raise RaftosError(f"{counted(len(restored.skipped), 'path')} cannot be restored")
