"""`raftos fs put`, `get`, `cat` and `sync`: bytes between this machine and the cluster."""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from raftos.errors import InvalidInput, RaftosError
from raftos_cli.common.base import Command, Invocation, WholeNumber, pass_invocation
from raftos_cli.common.sizes import Progress, counted, progress_bar, readable_size
from raftos_cli.fs.paths import is_folder, matching, name_of, remote, remote_paths

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftos.client import Client
    from raftos.client.transfer.dir_sync import Skipped
    from raftos.client.transfer.download import Downloaded
    from raftos.client.transfer.upload import Uploaded

STDIO = "-"
Moved = TypeVar("Moved", bound="Uploaded | Downloaded")
version_option = click.option(
    "--version", type=WholeNumber(1), metavar="N", help="Read this version instead of the newest."
)


@click.command(
    "put",
    cls=Command,
    examples="""
        raftos fs put README.md /docs/README.md
        raftos fs put *.pdf /docs/
        raftos fs put -r photos /backup
        tar c project | raftos fs put - /backup/project.tar
    """,
)
@click.argument("local", nargs=-1, required=True, metavar="LOCAL... REMOTE")
@click.option("-r", "--recursive", is_flag=True, help="Include folders and their contents.")
@click.option("--force", is_flag=True, help="Replace the file even if it changed during the upload.")
@pass_invocation
def put(run: Invocation, local: tuple[str, ...], recursive: bool, force: bool) -> None:
    """Upload LOCAL files to REMOTE, or into the folder REMOTE.

    A LOCAL of - is stdin. Data that the cluster already has is not sent. Exits 4 if another client changed a
    file during the upload, unless --force is given. Links to folders, broken links and special files inside a
    folder are skipped and reported, with exit code 1.
    """
    *sources, target = local if len(local) > 1 else (*local, "/")
    with run.client() as client, progress_bar() as progress:
        path = remote(target)
        into = target.endswith("/") or len(sources) > 1 or is_folder(client, path)
        if len(sources) > 1 or (sources[0] != STDIO and Path(sources[0]).is_dir()):
            stored = None
            planned, folders, skipped = _planned(sources, path, recursive, into)
            outcomes = client.files.put_many(planned, progress=progress)
            for folder in folders:
                client.files.mkdir(folder)
        else:
            stored = _put_one(client, sources[0], path, into, force, progress)
    if stored is None:
        _report(run, [*outcomes, *map(_skip_error, skipped)], _stored)
    else:
        run.output.data(stored, lambda: _sentence(stored))


def _put_one(
    client: Client, source: str, path: str, into: bool, force: bool, progress: Progress | None
) -> Uploaded:
    if into and source == STDIO:
        raise click.UsageError(f"{path} is a folder; specify a file name for stdin")
    path = f"{path.rstrip('/')}/{Path(source).name}" if into else path
    expect_version = None if force else client.files.version(path)
    # Whoever waits for the buffered one cannot be interrupted.
    content: Any = getattr(sys.stdin.buffer, "raw", sys.stdin.buffer) if source == STDIO else Path(source)
    return client.files.put(path, content, expect_version=expect_version, progress=progress)


def _planned(
    sources: list[str], target: str, recursive: bool, into: bool
) -> tuple[list[tuple[str, Path]], list[str], list[Skipped]]:
    """Each file with the path that it gets, the paths of empty folders, and the skipped entries."""
    from raftos.client.transfer.dir_sync import LocalTree

    planned: list[tuple[str, Path]] = []
    folders: list[str] = []
    skipped: list[Skipped] = []
    for source in map(Path, sources):
        root = target.rstrip("/") + (f"/{source.resolve().name}" if into else "")
        if source.is_dir():
            if not recursive:
                raise InvalidInput(f"{source} is a directory; add -r to upload it recursively")
            tree = LocalTree(source, root)
            planned += tree.files.items()
            folders += sorted(tree.empty_folders)
            skipped += tree.skipped.values()
        else:
            planned.append((root, source))
    _require_apart([path for path, _ in planned])
    return planned, folders, skipped


def _skip_error(entry: Skipped) -> RaftosError:
    return RaftosError(f"skipped {entry.path!r}: {entry.reason}")


def _require_apart(places: Sequence[str | Path]) -> None:
    """Raises InvalidInput if two files would go to one place, of which only one would be left."""
    if twice := next((place for place, count in Counter(places).items() if count > 1), None):
        raise InvalidInput(
            f"several of these files would become {twice}; copy them separately under different names"
        )


def _stored(stored: Sequence[Uploaded]) -> str:
    sent_bytes = sum(each.sent_bytes for each in stored)
    return f"{counted(len(stored), 'file')} stored, {readable_size(sent_bytes)} sent"


def _come(come: Sequence[Downloaded]) -> str:
    return f"{counted(len(come), 'file')}, {readable_size(sum(each.size_bytes for each in come))}"


def _report(
    run: Invocation, outcomes: Sequence[Moved | RaftosError], sentence: Callable[[Sequence[Moved]], str]
) -> None:
    """Print what became of the files, then the errors; the first of them decides how the command ends."""
    errors = [outcome for outcome in outcomes if isinstance(outcome, RaftosError)]
    good = [outcome for outcome in outcomes if not isinstance(outcome, RaftosError)]
    run.output.data({"items": good}, lambda: sentence(good))
    _fail(run, errors)


def _fail(run: Invocation, errors: Sequence[RaftosError]) -> None:
    for error in errors[1:]:
        run.report(error)
    if errors:
        raise errors[0]


def _sentence(stored: Uploaded) -> str:
    sent = "" if stored.sent_bytes == stored.size_bytes else f", {readable_size(stored.sent_bytes)} sent"
    return f"{stored.path}: version {stored.version}, {readable_size(stored.size_bytes)}{sent}"


@click.command(
    "get",
    cls=Command,
    examples="""
        raftos fs get /docs/README.md
        raftos fs get /docs/README.md old.md --version 3
        raftos fs get '/docs/*.pdf' papers/
        raftos fs get -r /photos .
    """,
)
@click.argument("remote_", nargs=-1, required=True, metavar="REMOTE... [LOCAL]", shell_complete=remote_paths)
@click.option("-r", "--recursive", is_flag=True, help="Include folders and their contents.")
@version_option
@pass_invocation
def get(run: Invocation, remote_: tuple[str, ...], recursive: bool, version: int | None) -> None:
    """Download REMOTE files to LOCAL, or into the directory LOCAL.

    A LOCAL of - is stdout. A local file is replaced only after its download completes.
    """
    *sources, target = remote_ if len(remote_) > 1 else (*remote_, ".")
    if target == STDIO:
        _print(run, tuple(sources), version)
        return
    place = Path(target)
    with run.client() as client, progress_bar() as progress:
        paths = matching(client, tuple(sources), with_deleted=version is not None)
        into = place.is_dir() or target.endswith("/") or len(paths) > 1
        wanted = [
            each
            for path in paths
            for each in _files_at(client, path, place / (name_of(path) or ".") if into else place, recursive)
        ]
        _require_apart([file for _, file in wanted])
        single = None
        if len(wanted) == 1 and not recursive:
            [(path, file)] = wanted
            file.parent.mkdir(parents=True, exist_ok=True)
            single = client.files.get(path, file, version=version, progress=progress)
        else:
            outcomes = client.files.get_many(wanted, version=version, progress=progress)
    if single is None:
        _report(run, outcomes, _come)
    else:
        run.output.data(single, lambda: _come([single]))


def _files_at(client: Client, path: str, local: Path, recursive: bool) -> list[tuple[str, Path]]:
    """A file, or all beneath a folder, each with its place here."""
    if not is_folder(client, path):
        return [(path, local)]
    if not recursive:
        raise InvalidInput(f"{path} is a folder; add -r to download it recursively")
    local.mkdir(parents=True, exist_ok=True)
    found = list(client.files.tree(path))
    above = path.rstrip("/")
    for each in found:
        if each.entry.kind == "folder":
            (local / each.path.removeprefix(f"{above}/")).mkdir(parents=True, exist_ok=True)
    return [
        (each.path, local / each.path.removeprefix(f"{above}/"))
        for each in found
        if each.entry.kind == "file"
    ]


@click.command(
    "cat",
    cls=Command,
    examples="""
        raftos fs cat /docs/README.md
        raftos fs cat /backup/project.tar | tar x
        raftos fs cat /docs/README.md --version 3
    """,
)
@click.argument("path", nargs=-1, required=True, shell_complete=remote_paths)
@version_option
@pass_invocation
def cat(run: Invocation, path: tuple[str, ...], version: int | None) -> None:
    """Print the raw contents of files to stdout."""
    _print(run, path, version)


def _print(run: Invocation, paths: tuple[str, ...], version: int | None) -> None:
    with run.client() as client:
        for each in matching(client, paths, with_deleted=version is not None):
            client.files.get(each, sys.stdout.buffer, version=version)
            sys.stdout.buffer.flush()


@click.command(
    "sync",
    cls=Command,
    examples="""
        raftos fs sync photos /photos
        raftos fs sync site /www --delete
    """,
)
@click.argument("local", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.argument("remote_", metavar="REMOTE", shell_complete=remote_paths)
@click.option("--delete", is_flag=True, help="Delete files and folders in REMOTE that are not in LOCAL.")
@pass_invocation
def sync(run: Invocation, local: Path, remote_: str, delete: bool) -> None:
    """Upload changes from the directory LOCAL to the folder REMOTE.

    Links to folders, broken links and special files are skipped and reported, with exit code 1. Nothing
    stored at or beneath their paths is deleted.
    """
    with run.client() as client, progress_bar() as progress:
        done = client.files.sync(local, remote(remote_), delete=delete, progress=progress)
    run.output.data(
        done,
        lambda: (
            f"{counted(done.sent, 'file')} sent ({readable_size(done.sent_bytes)}), {done.same} the same, "
            f"{done.deleted} deleted"
        ),
    )
    _fail(run, [_skip_error(each) for each in done.skipped])
