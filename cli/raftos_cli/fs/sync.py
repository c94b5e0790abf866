"""`raftos fs sync`: keeps a local directory and a stored folder alike, once or continuously."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from raftos.common.textinput import read_text
from raftos.errors import RaftosError
from raftos_cli.common.base import Command, Invocation, WholeNumber, pass_invocation
from raftos_cli.common.signals import unwind_on_termination
from raftos_cli.common.sizes import counted, progress_bar, readable_size
from raftos_cli.fs.paths import remote, transfer_paths
from raftos_cli.fs.transfers import fail_with, links_option, skip_error

if TYPE_CHECKING:
    from raftos.client.files.dir_sync import Change, Synced

MAX_PATTERNS_BYTES = 1 << 20


@click.command(
    "sync",
    cls=Command,
    examples="""
        raftos fs sync photos /photos
        raftos fs sync site /www --delete --exclude .git/ --dry-run
        raftos fs sync --down /photos photos
        raftos fs sync --both proj /proj
    """,
)
@click.argument("source", type=click.Path(readable=False), shell_complete=transfer_paths)
@click.argument("destination", shell_complete=transfer_paths)
@click.option("--down", is_flag=True, help="Download: SOURCE is in the cluster, and DESTINATION is local.")
@click.option("--both", is_flag=True, help="Carry edits, new files and deletions both ways. SOURCE is local.")
@click.option(
    "--watch",
    is_flag=True,
    help="Keep running, and sync each change. Outside Linux, it needs the extra `watch`.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Override changes in DESTINATION. With --both: merge the two sides, and delete nothing.",
)
@click.option("--delete", is_flag=True, help="Delete files and folders that are only in DESTINATION.")
@click.option(
    "--max-delete",
    type=WholeNumber(0),
    metavar="N",
    help="Delete at most N files and folders, and exit 1 if more remain. Needed if SOURCE has no files.",
)
@click.option(
    "--exclude",
    multiple=True,
    metavar="PATTERN",
    help="Neither copy nor delete matches, as in rsync. Repeatable.",
)
@click.option("--include", multiple=True, metavar="PATTERN", help="Do not exclude matches. Repeatable.")
@click.option(
    "--exclude-from",
    type=click.Path(exists=True, dir_okay=False, allow_dash=True),
    multiple=True,
    metavar="FILE",
    help="Read exclude patterns from FILE, one per line; - is stdin.",
)
@click.option("-u", "--update", is_flag=True, help="Keep files that are newer in DESTINATION.")
@click.option("--no-trash", is_flag=True, help="Do not keep the local files that are replaced or deleted.")
@links_option
@click.option("-n", "--dry-run", is_flag=True, help="List the changes without making them.")
@pass_invocation
@unwind_on_termination()
def sync(
    run: Invocation,
    source: str,
    destination: str,
    down: bool,
    delete: bool,
    exclude: tuple[str, ...],
    dry_run: bool,
    *,
    include: tuple[str, ...] = (),
    exclude_from: tuple[str, ...] = (),
    update: bool = False,
    max_delete: int | None = None,
    links: bool = False,
    both: bool = False,
    watch: bool = False,
    force: bool = False,
    no_trash: bool = False,
) -> None:
    """Upload changes in a directory, download them, or do both.

    A file that changed in DESTINATION since the last sync stays and is reported, with exit code 1. With
    --both, a file that both sides changed gets a conflict copy, also with exit code 1. Local files that
    are replaced or deleted go to a trash for up to 30 days, and those that are open for writing stay.

    Modes, modification times and empty directories are kept. Special files, unreadable directories and
    names that cannot be stored are skipped and reported, with exit code 1. Without --links, so are links,
    except that a one-way upload follows those to files in the tree. Nothing at or beneath a skipped path is
    deleted.
    """
    local, folder = (destination, source) if down else (source, destination)
    if both and (down or update):
        raise click.UsageError(
            "--down and --update are for one-way syncs, and cannot be combined with --both"
        )
    if watch and dry_run:
        raise click.UsageError("--dry-run cannot be combined with --watch")
    if not (down or both or Path(local).is_dir()):
        raise click.UsageError(f"{local} is not a local directory; to download, add --down")
    options: dict[str, Any] = {
        "delete": delete,
        "down": down,
        "both": both,
        "force": force,
        "exclude": (*exclude, *_read_patterns(exclude_from)),
        "include": include,
        "links": links,
        "update": update,
        "max_delete": max_delete,
        "trash": not no_trash,
    }
    logging.getLogger("raftos.client.files.dir_sync").handlers = [_Reports(run)]
    summary = partial(_summary, down=down, both=both, dry_run=dry_run)
    if watch:
        with run.client() as client:
            for done in client.files.sync_watch(local, remote(folder), **options):
                run.output.line(done, partial(summary, done))
                _say_trash(run, done)
                for problem in _problems(done):
                    run.report(problem)
        return
    with run.client() as client, progress_bar() as progress:
        done = client.files.sync(local, remote(folder), progress=progress, dry_run=dry_run, **options)
    _report(run, done, partial(summary, done))


def _report(run: Invocation, done: Synced, summary: Callable[[], str]) -> None:
    run.output.data(done, summary)
    _say_trash(run, done)
    if not done.recorded:
        run.output.warn("RAFTOS_HOME is not writable, so the sync cannot notice changes in the destination")
    for path in done.vanished:
        run.output.warn(f"{path!r} vanished during the sync")
    fail_with(run, _problems(done))
    if done.conflicts:
        raise click.exceptions.Exit(1)


def _say_trash(run: Invocation, done: Synced) -> None:
    for directory in done.trash:
        run.output.say(f"The local files that were replaced or deleted are in {directory}")


class _Reports(logging.Handler):
    """Prints the failures that a watch retries, and conflicts, which the sync forgets before it returns.

    The sync's other warnings are printed from its results.
    """

    def __init__(self, run: Invocation) -> None:
        super().__init__(logging.WARNING)
        self._run = run

    def emit(self, record: logging.LogRecord) -> None:
        conflict = getattr(record, "conflict", None)
        if conflict is not None:
            text = f"both sides changed {conflict.path!r}; the local version goes to {conflict.copy!r}"
            self._run.report(RaftosError(text))
        elif record.levelno >= logging.ERROR:
            self._run.output.warn(record.getMessage())


def _read_patterns(files: tuple[str, ...]) -> list[str]:
    texts = [read_text(file, MAX_PATTERNS_BYTES) for file in files]
    # As in .gitignore, trailing spaces do not count: an invisible one would upload what should stay here.
    lines = [line.rstrip(" \t") for text in texts for line in text.split("\n")]
    return [line for line in lines if not line.startswith(("#", ";"))]


def _problems(done: Synced) -> list[RaftosError]:
    errors = [skip_error(each.path, each.reason) for each in done.skipped]
    if done.over_limit:
        skipped = counted(done.over_limit, "deletion")
        errors.append(RaftosError(f"--max-delete skipped {skipped}; check the source, or raise the limit"))
    return errors


def _summary(done: Synced, *, down: bool, both: bool, dry_run: bool) -> str:
    def line(change: Change) -> str:
        side = f"{change.side:<6} " if both else ""
        return f"{side}{change.action:<6} {change.path}"

    if both:
        moved = f"{counted(done.sent - done.received, 'file')} sent, {done.received} received"
    else:
        moved = f"{counted(done.sent, 'file')} {'received' if down else 'sent'}"
    size = "dry run" if dry_run else readable_size(done.sent_bytes)
    updated = f" ({done.updated} with a new mode or time)" if done.updated else ""
    newer = f", {done.newer} newer and kept" if done.newer else ""
    summary = f"{moved} ({size}), {done.same} the same{updated}, {done.deleted} deleted{newer}"
    return "\n".join([*map(line, done.changes), summary])
