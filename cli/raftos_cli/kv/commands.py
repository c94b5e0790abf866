"""`raftos kv`: commands for the key-value store.

Values are bytes. `get` prints them unchanged plus a newline, which suits both terminals and `$(...)`; `--raw`
omits the newline. JSON output has `value`, or `value_base64` if the value is not UTF-8.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any

import click

from raftos.common.textinput import read_bytes
from raftos.errors import Denied
from raftos_cli.common.base import (
    Duration,
    Group,
    Invocation,
    Text,
    WholeNumber,
    pass_invocation,
    stale_option,
)
from raftos_cli.common.confirm import yes_option
from raftos_cli.common.current_context import cluster_of
from raftos_cli.common.lists import Limited, batches, print_rows, print_values
from raftos_cli.common.names import keys
from raftos_cli.common.output import Column, echo
from raftos_cli.common.words import FreeText
from raftos_cli.kv.lock_keys import confirm_lock_deletion, confirm_lock_overwrite
from raftos_cli.kv.values import entry_value, preview

if TYPE_CHECKING:
    from raftos.client import Client

kv = Group(
    "kv",
    files={
        "txn": "raftos_cli.kv.txn",
        "edit": "raftos_cli.kv.edit",
        "watch": "raftos_cli.kv.watch",
        "import": "raftos_cli.kv.files",
        "export": "raftos_cli.kv.files",
    },
    help="Read and write the key-value store.",
    examples="""
        raftos kv put greeting hello
        raftos kv get greeting
        raftos kv ls
    """,
)

expect_version_option = click.option(
    "--expect-version",
    type=WholeNumber(0),
    metavar="N",
    help="0: only if the key does not exist. Other versions recur after a deletion; see --expect-revision.",
)
expect_revision_option = click.option(
    "--expect-revision",
    type=WholeNumber(1),
    metavar="N",
    help="Only if the key was last written at this revision.",
)


@kv.command(
    "put",
    examples="""
        raftos kv put greeting hello
        echo hello | raftos kv put greeting -
        raftos kv put photo --file photo.jpg
        raftos kv put greeting hi --expect-revision 57
        raftos kv put session me --expect-version 0 --ttl 30s
    """,
)
@click.argument("key", type=Text(), shell_complete=keys)
@click.argument("value", type=FreeText(), required=False, metavar="VALUE")
@click.option("--file", type=click.File("rb"), metavar="F", help="Take the value from a file.")
@click.option(
    "--ttl", type=Duration(), metavar="DURATION", help="Delete the key after this time, like 30s or 24h."
)
@expect_version_option
@expect_revision_option
@yes_option
@pass_invocation
def put(
    run: Invocation,
    /,
    key: str,
    value: str | None,
    file: Any,
    ttl: float | None,
    *,
    yes: bool = False,
    **expected: int | None,
) -> None:
    """Write VALUE under KEY; - reads it from stdin.

    Exits 4 if the key is not at the expected version or revision. Writing the key of a held lock asks first
    on a terminal, and needs --yes in a script.
    """
    content = _content(value, file)
    with run.client() as client:
        may_overwrite = expected["expect_version"] != 0
        is_free_lock = may_overwrite and confirm_lock_overwrite(run, client, [key], yes=yes)
        if is_free_lock and set(expected.values()) == {None}:
            expected["expect_version"] = 0
        written = client.kv.put(key, content, ttl_s=ttl, **expected)
    run.output.data(written, lambda: f"{key}: version {written.version}, revision {written.revision}")


@kv.command(
    "increment",
    examples="""
        raftos kv increment visits
        raftos kv increment stock --by -3
    """,
)
@click.argument("key", type=Text(), shell_complete=keys)
@click.option("--by", type=int, default=1, show_default=True, metavar="N", help="The amount to add.")
@click.option("--ttl", type=Duration(), metavar="DURATION", help="The TTL of the key, if this creates it.")
@pass_invocation
def increment(run: Invocation, key: str, by: int, ttl: float | None = None) -> None:
    """Add to the integer under KEY, and print the sum.

    A missing key counts as 0. Exits 4 if the value is not an integer, or the sum does not fit 64 bits.
    """
    with run.client() as client:
        number = client.kv.increment(key, by, ttl_s=ttl)
    run.output.data({"key": key, "value": number}, lambda: str(number))


@kv.command(
    "get",
    examples="""
        raftos kv get greeting
        raftos kv get photo --raw > photo.jpg
        raftos kv get greeting -o json
    """,
)
@click.argument("key", type=Text(), shell_complete=keys)
@click.option("--raw", is_flag=True, help="Print no newline after the value.")
@stale_option
@pass_invocation
def get(run: Invocation, key: str, raw: bool, stale: bool) -> None:
    """Print the value of KEY and a newline. Exits 3 if there is none."""
    with run.client() as client:
        entry = client.kv.get(key, stale=stale)

    def printed() -> None:
        click.echo(entry.value, nl=not raw)

    run.output.data(entry_value(entry), printed)


@kv.command(
    "del",
    examples="""
        raftos kv del greeting
        raftos kv del greeting --expect-revision 57
        raftos kv del --prefix config/
        raftos kv del --all
    """,
)
@click.argument("key", type=Text(), required=False, shell_complete=keys)
@click.option("--prefix", is_flag=True, help="Delete every key that starts with KEY.")
@click.option("--all", "every", is_flag=True, help="Delete all keys.")
@expect_version_option
@expect_revision_option
@yes_option
@pass_invocation
def delete(
    run: Invocation,
    key: str | None,
    prefix: bool,
    every: bool,
    expect_version: int | None,
    expect_revision: int | None,
    yes: bool,
) -> None:
    """Delete KEY. Exits 3 if it does not exist, 4 on a version or revision mismatch.

    Deleting under lock/ asks first on a terminal, and needs --yes in a script.
    """
    if key is None and every:
        key = ""
        prefix = True
    if key is None:
        raise click.UsageError("Give KEY, or --all to delete everything.")
    if key and every:
        raise click.UsageError("--all deletes every key; omit KEY.")
    if prefix and (expect_version, expect_revision) != (None, None):
        raise click.UsageError(
            "--prefix and --all cannot be combined with --expect-version or --expect-revision."
        )
    confirm_lock_deletion(run, [key], yes=yes)
    with run.client() as client:
        if prefix:
            run.output.remark(f"Deleting from {cluster_of(run)}.")
            count = client.kv.delete_all() if every else client.kv.delete_prefix(key)
            run.output.data({"deleted": count}, lambda: f"{count} deleted")
        else:
            deleted = client.kv.delete(key, expect_version=expect_version, expect_revision=expect_revision)
            run.output.data(deleted, lambda: f"{key}: deleted, revision {deleted.revision}")


@kv.command(
    "ls",
    examples="""
        raftos kv ls
        raftos kv ls config/ --keys-only
        raftos kv ls -o json --limit 100
    """,
)
@click.argument("prefix", type=Text(), default="", shell_complete=keys)
@click.option("--keys-only", is_flag=True, help="Print only the keys, one per line.")
@click.option("--limit", type=WholeNumber(1), metavar="N", help="Maximum number of results.  [default: all]")
@stale_option
@pass_invocation
def ls(run: Invocation, prefix: str, keys_only: bool, limit: int | None, stale: bool) -> None:
    """List the keys that start with PREFIX, or all, in order."""
    fetched = None if limit is None else limit + 1
    with run.client() as client:
        items = Limited(client.kv.list(prefix, limit=fetched, keys_only=keys_only, stale=stale), limit)
        if run.format != "table":
            print_values(run.output, (entry_value(item, with_value=not keys_only) for item in items))
        elif keys_only:
            for batch in batches(items):
                echo("\n".join(item.key for item in batch))
        else:
            numbers = [Column("VERSION", number=True), Column("REVISION", number=True)]
            rows = ([item.key, item.version, item.revision, preview(item.value)] for item in items)
            print_rows([Column("KEY", wraps=True), *numbers, Column("VALUE")], rows)
        if prefix and _is_filtered(client, prefix, stale=stale):
            run.output.warn(f"your grants may hide other keys that start with {prefix!r}")
    if items.is_cut:
        run.output.warn(f"more keys are not shown; raise --limit above {limit}")


def _is_filtered(client: Client, prefix: str, *, stale: bool) -> bool:
    """Whether grants may hide keys of a prefix. `ann` stands for `ann/` if all of that is readable."""
    try:
        return all(
            client.kv.page(each, limit=1, keys_only=True, stale=stale).is_filtered
            for each in (prefix, prefix.removesuffix("/") + "/")
        )
    except Denied:
        return True


def _content(value: str | None, file: Any) -> bytes:
    """Return the value to write, from exactly one of the argument, stdin (`-`) and the file."""
    from raftos.state.domains.kv import MAX_VALUE_BYTES

    if (value is None) == (file is None):
        raise click.UsageError("Give either VALUE, which may be - for stdin, or --file.")
    if value is None:
        return read_bytes(file, MAX_VALUE_BYTES)
    return read_bytes(sys.stdin.buffer, MAX_VALUE_BYTES) if value == "-" else os.fsencode(value)
