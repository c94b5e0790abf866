"""`raftos kv watch`: streams changes of keys with their new values.

A put that was overwritten before it was delivered has no value.

With `-- CMD`, the command runs once per change, sequentially, with the value on stdin. A put without a value
is skipped; the command runs for the newer change, so the last run always sees the current value.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from raftos.errors import InvalidInput
from raftos_cli.common.base import Invocation, Text, pass_invocation
from raftos_cli.common.follow import Revision, read_updates
from raftos_cli.common.names import keys
from raftos_cli.common.output import one_line
from raftos_cli.common.passthrough import Wrapping, words_of
from raftos_cli.kv.values import preview, text_or_base64

if TYPE_CHECKING:
    from raftos.client.kv import KeyChange


@click.command(
    "watch",
    cls=Wrapping,
    examples="""
        raftos kv watch greeting
        raftos kv watch config/ --prefix
        raftos kv watch jobs/ --prefix --since 0 -o json
        raftos kv watch app.yaml -- sh -c 'cat > app.yaml; systemctl reload app'
    """,
)
@click.argument("key", type=Text(), shell_complete=keys)
@click.option("--prefix", is_flag=True, help="Watch every key that starts with KEY.")
@click.option("--since", type=Revision(), metavar="REV", help="Start after this revision.  [default: now]")
@pass_invocation
@click.pass_context
def watch(ctx: click.Context, run: Invocation, key: str, prefix: bool, since: int | None) -> None:
    """Print the changes of KEY as they happen, or run CMD for each.

    Runs until interrupted, and fails over to another member automatically. Each line is PUT KEY with version,
    revision and value, or DELETE KEY or EXPIRE KEY. The value is omitted if the key has changed again. In
    JSON each line is one object, with the whole value.

    CMD receives the value on stdin, and RAFTOS_KEY, RAFTOS_CHANGE (put, delete or expire) and RAFTOS_REVISION
    in its environment. If CMD fails, the failure is reported and the watch continues.
    """
    from raftos.client.following import Bookmark

    words = words_of(ctx)
    with run.client() as client, client.kv.watch(key, prefix=prefix, since=since, values=True) as stream:
        for updates in read_updates(run, stream):
            for change in updates:
                if isinstance(change, Bookmark):
                    continue
                if words:
                    _run(run, words, change)
                else:
                    _print(run, change)


def _print(run: Invocation, change: KeyChange) -> None:
    def text() -> str:
        version = "" if change.version is None else f" version={change.version}"
        shown = "" if change.value is None else f" {preview(change.value)}"
        return f"{change.kind.upper()} {one_line(change.key)}{version} revision={change.revision}{shown}"

    run.output.line(_as_json(change), text)


def _as_json(change: KeyChange) -> dict[str, Any]:
    version = {} if change.version is None else {"version": change.version}
    shown = {} if change.value is None else text_or_base64(change.value)
    where = {"revision": change.revision, "time_ms": change.time_ms}
    return {"kind": change.kind, "key": change.key, **version, **where, **shown}


def _run(run: Invocation, words: Sequence[str], change: KeyChange) -> None:
    """Run the command for one change, skipping superseded puts. Raises InvalidInput if it cannot start."""
    from raftos.client.process_tree import run_command

    if change.kind == "put" and change.value is None:
        return
    variables = {
        "RAFTOS_KEY": change.key,
        "RAFTOS_CHANGE": change.kind,
        "RAFTOS_REVISION": str(change.revision),
    }
    try:
        with _unwinding_on_sigterm():
            done = run_command(
                words, data=change.value or b"", stdin=subprocess.PIPE, env=os.environ | variables
            )
    except OSError as error:
        raise InvalidInput(f"{words[0]!r} cannot be run: {error.strerror or error}") from error
    if done.returncode != 0:
        run.output.say(
            f"{words[0]} exited with {done.returncode} for revision {change.revision} of {change.key}"
        )


@contextmanager
def _unwinding_on_sigterm() -> Iterator[None]:
    """Let the block clean up before SIGTERM ends this process."""
    if (
        threading.current_thread() is not threading.main_thread()
        or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL
    ):
        yield
        return
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        try:
            yield
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
    except SystemExit:
        signal.raise_signal(signal.SIGTERM)
        raise
