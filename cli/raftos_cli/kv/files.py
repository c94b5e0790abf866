"""`raftos kv import` and `raftos kv export`: a directory with one file per key, or one JSON Lines file.

    DIR/app.yaml, DIR/db/host   <->   PREFIXapp.yaml, PREFIXdb/host

Both commands validate all input first, and write nothing if any of it is invalid.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftos.common.durable import sync_paths, write_file
from raftos.common.textinput import read_bytes
from raftos.errors import Conflict, Denied, InvalidInput, TooLarge
from raftos_cli.common.base import Command, Invocation, Text, pass_invocation
from raftos_cli.common.confirm import confirm_unusual, yes_option
from raftos_cli.common.names import keys
from raftos_cli.kv import jsonl
from raftos_cli.kv.lock_keys import confirm_lock_overwrite

if TYPE_CHECKING:
    from raftos.client.kv import Item
    from raftos.state.domains.kv import TxnPut

MAX_IMPORT_BYTES = 1 << 30
"""Maximum size of an import, which is held in memory so that it is validated before any write."""
USE_JSONL = "nothing was exported (--format jsonl can hold every key)"
VERSION_CONTROL = frozenset({".git", ".hg", ".svn", ".bzr", ".jj"})

format_option = click.option(
    "--format",
    "form",
    type=click.Choice(["dir", "jsonl"]),
    default="dir",
    help="A file per key, or one JSON Lines file (- is stdin or stdout).  [default: dir]",
)
folder_argument = click.argument("folder", metavar="PATH", type=click.Path(path_type=Path, allow_dash=True))
prefix_option = click.option(
    "--prefix", type=Text(), default="", shell_complete=keys, metavar="P", help="Key prefix."
)


@click.command(
    "import",
    cls=Command,
    examples="""
        raftos kv import config/ --prefix config/ --exclude .git
        raftos kv import keys.jsonl --format jsonl
    """,
)
@folder_argument
@prefix_option
@format_option
@click.option(
    "--exclude", multiple=True, metavar="PATTERN", help="Skip matching files, as in rsync. Repeatable."
)
@click.option("--ignore-existing", is_flag=True, help="Only create missing keys.")
@yes_option
@pass_invocation
def import_(
    run: Invocation,
    folder: Path,
    prefix: str,
    form: str,
    exclude: tuple[str, ...],
    yes: bool,
    *,
    ignore_existing: bool = False,
) -> None:
    """Import keys from a directory or a JSON Lines file.

    Each key is P followed by the file's path. Unchanged keys are not rewritten, and no key is deleted. Up to
    128 keys of 1 MiB together are written atomically, more in several steps, 1 GiB at most. Nothing is
    written if any input is invalid, such as a link or a value that is too large.
    """
    from raftos.state.domains.kv import Compare

    if form == "jsonl":
        if exclude:
            raise click.UsageError("--exclude applies to a directory, not to --format jsonl")
        with click.open_file(folder, "rb") as stream:
            values = _validate(jsonl.decode(stream, prefix))
    else:
        _require_directory(folder)
        values = _validate(_values(folder, prefix, exclude))
        if not values:
            raise InvalidInput(f"there is no file in {folder}, so there is nothing to import")
        if prefix[-1:].isalnum():
            problem = f"the prefix has no trailing slash, which makes keys like {next(iter(values))!r}"
            confirm_unusual(run, problem, f"write --prefix {prefix}/", yes=yes)
        parts = {part for key in values for part in key.removeprefix(prefix).split("/")}
        for name in sorted(parts & VERSION_CONTROL):
            problem = f"the import includes {name}, which may hold credentials"
            confirm_unusual(run, problem, f"add --exclude {name}", yes=yes)
    with run.client() as client:
        changed = dict(values)
        for item in client.kv.list(prefix):
            if (put := values.get(item.key)) and put.value == item.value and put.ttl_ms is None:
                del changed[item.key]
            elif put and ignore_existing:
                del changed[item.key]
                run.output.say(f"Kept the existing key {item.key!r}.")
        new = set(changed if ignore_existing else confirm_lock_overwrite(run, client, changed, yes=yes))
        for step in _batches(changed.values()):
            absent = [Compare(each.key, version=0) for each in step if each.key in new]
            client.kv.txn(compare=absent, writes=step)
    unchanged = len(values) - len(changed)
    run.output.data(
        {"written": sorted(changed), "unchanged": unchanged},
        lambda: "\n".join(f"{key}: written" for key in sorted(changed)) or None,
    )
    run.output.say(f"{len(changed)} written, {unchanged} unchanged.")


@click.command(
    "export",
    cls=Command,
    examples="""
        raftos kv export config/ --prefix config/
        raftos kv export config/ --prefix config/ --overwrite
        raftos kv export keys.jsonl --format jsonl
    """,
)
@folder_argument
@prefix_option
@format_option
@click.option("--overwrite", is_flag=True, help="Replace files that have different content.")
@pass_invocation
def export(run: Invocation, folder: Path, prefix: str, form: str, overwrite: bool) -> None:
    """Export keys to a directory or a JSON Lines file.

    Exports the keys that start with P, without P; `raftos kv import` reads them back. Other files in the
    directory are kept. If a key is not a valid file name, nothing is written: use --format jsonl, which
    holds every key and its remaining time to live.
    """
    if form != "jsonl":
        _require_directory(folder)
    with run.client() as client:
        page = client.kv.read_all(prefix)
    if prefix and page.is_filtered:  # Without a prefix, the user means the keys that are theirs to read.
        raise Denied(
            f"your grants may hide keys that start with {prefix!r}, so nothing was exported; give a prefix "
            "within your grants, or omit --prefix to export all keys that you may read"
        )
    items = page.items
    if form == "jsonl":
        _export_jsonl(run, folder, b"".join(jsonl.encode(items, prefix)), overwrite=overwrite)
        run.output.say(f"{len(items)} exported.")
        return
    files = _files(folder, prefix, items)
    changed = {file: value for file, value in files.items() if not _has_content(file, value)}
    if not overwrite and (taken := next((file for file in changed if file.exists()), None)):
        raise Conflict(f"{taken} has different content; --overwrite replaces it")
    for file, value in changed.items():
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(value)
    sync_paths({*filter(Path.is_file, changed), *(file.parent for file in changed)})
    run.output.data({"files": [str(file) for file in files]}, lambda: "\n".join(map(str, changed)) or None)
    run.output.say(f"{len(changed)} written, {len(files) - len(changed)} unchanged.")


def _require_directory(folder: Path) -> None:
    if str(folder) == "-":
        raise click.UsageError("A directory cannot be stdin or stdout; add --format jsonl, or give a path.")
    if folder.suffix in {".json", ".jsonl"} and not folder.is_dir():
        raise click.UsageError(f"{folder} is not a directory; for one file, add --format jsonl.")


def _export_jsonl(run: Invocation, file: Path, content: bytes, *, overwrite: bool) -> None:
    """Write an export to a file, or for `-` to stdout. Raises Conflict unless it may be replaced."""
    if str(file) == "-":
        sys.stdout.buffer.write(content)
        return
    if not _has_content(file, content):
        if file.exists() and not overwrite:
            raise Conflict(f"{file} exists with different content; --overwrite replaces it")
        write_file(file, content, among_user_files=True)
    run.output.data({"files": [str(file)]}, lambda: str(file))


def _values(folder: Path, prefix: str, exclude: Sequence[str]) -> Iterator[tuple[str, TxnPut]]:
    """Yield the path of each file under `folder`, with the put that imports it. Raises InvalidInput."""
    from raftos.state.domains.kv import MAX_VALUE_BYTES, TxnPut

    if folder.is_file():
        raise InvalidInput(f"{folder} is not a directory; for a JSON Lines file add --format jsonl")
    for file in _walk(folder, exclude):
        if file.is_symlink() or not file.is_file():
            raise InvalidInput(f"{file} is not a regular file")
        yield (
            str(file),
            TxnPut(prefix + file.relative_to(folder).as_posix(), read_bytes(file, MAX_VALUE_BYTES)),
        )


def _validate(located: Iterable[tuple[str, TxnPut]]) -> dict[str, TxnPut]:
    """Validate the puts and return them by key. Raises InvalidInput with the first invalid one's location."""
    from raftos.state.domains.kv import Txn

    puts: dict[str, TxnPut] = {}
    size_bytes = 0
    for where, put in located:
        try:
            Txn(writes=(put,)).validate()
        except InvalidInput as error:
            raise type(error)(f"{where}: {error.message}; nothing was imported") from error
        if puts.setdefault(put.key, put) is not put:
            raise InvalidInput(f"{where}: the key {put.key!r} appears twice; nothing was imported")
        size_bytes += len(put.key) + len(put.value)
        if size_bytes > MAX_IMPORT_BYTES:
            raise TooLarge(f"{where}: the import exceeds {MAX_IMPORT_BYTES:,} bytes; split it")
    return puts


def _walk(root: Path, exclude: Sequence[str]) -> Iterator[Path]:
    """Yield every non-directory under `root` that is not excluded, in sorted order. Follows no links."""
    from raftos.client.files.excludes import Excludes
    from raftos.client.files.own_state import without_home

    excludes = without_home(Excludes(exclude), root)
    pending = [root]
    while pending:
        path = pending.pop()
        is_folder = path is root or (path.is_dir() and not path.is_symlink())
        if path is not root and excludes.match(f"/{path.relative_to(root).as_posix()}", is_folder=is_folder):
            continue
        if not is_folder:
            yield path
            continue
        try:
            pending += sorted(path.iterdir(), reverse=True)
        except OSError as error:
            raise InvalidInput(f"cannot read the directory {path}: {error.strerror}") from error


def _batches(puts: Iterable[TxnPut]) -> Iterator[list[TxnPut]]:
    """Split puts into batches that each fit in one transaction."""
    from raftos.state.domains.kv import MAX_TXN_BYTES, MAX_TXN_ITEMS

    step: list[TxnPut] = []
    size_bytes = 0
    for put in puts:
        if step and (len(step) == MAX_TXN_ITEMS or size_bytes + len(put.value) > MAX_TXN_BYTES):
            yield step
            step = []
            size_bytes = 0
        step.append(put)
        size_bytes += len(put.value)
    if step:
        yield step


def _files(folder: Path, prefix: str, items: Sequence[Item]) -> dict[Path, bytes]:
    """Map each key's file path to its value. Raises InvalidInput if a key is not a valid file name."""
    from raftos.client.files.local_names import LocalNames

    local_names = LocalNames()
    names = {item.key.removeprefix(prefix): item for item in items}
    for name, item in names.items():
        parts = name.split("/")
        if name.startswith("/") and not prefix.endswith("/"):
            raise InvalidInput(
                f"key {item.key!r} has a slash after the prefix: use --prefix {prefix}/ instead; {USE_JSONL}"
            )
        if any(part in {"", ".", ".."} or len(part.encode()) > 255 for part in parts):
            raise InvalidInput(f"key {item.key!r} is not a valid file name; {USE_JSONL}")
        if problem := local_names.reserve(name):
            raise InvalidInput(f"key {item.key!r} is not a valid file name: {problem}; {USE_JSONL}")
        above = ("/".join(parts[:length]) for length in range(1, len(parts)))
        if both := next((each for each in above if each in names), None):
            raise InvalidInput(
                f"{prefix + both!r} would be a file and, for {item.key!r}, a folder; {USE_JSONL}"
            )
    return {folder / name: item.value for name, item in names.items()}


def _has_content(file: Path, value: bytes) -> bool:
    """Return whether a file's contents equal `value`. Raises InvalidInput if it is not a regular file."""
    if file.is_symlink() or (file.exists() and not file.is_file()):
        raise InvalidInput(f"{file} is not a regular file; nothing was exported")
    return file.exists() and file.stat().st_size == len(value) and file.read_bytes() == value
