"""`raftos kv watch`: streams changes of keys with their new values.

A put that was overwritten before it was delivered has no value.

With `-- CMD`, the command runs once per change, sequentially, with the value on stdin. A put without a value
is skipped; the command runs for the newer change, so the last run always sees the current value.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import groupby
from typing import IO, TYPE_CHECKING, Any

import click

from raftos.errors import Compacted, InvalidInput
from raftos_cli.common.base import Invocation, Text, pass_invocation
from raftos_cli.common.follow import Revision, Time, keep_trying_option, read_since
from raftos_cli.common.names import keys
from raftos_cli.common.output import one_line
from raftos_cli.common.passthrough import Wrapping, words_of
from raftos_cli.common.signals import unwind_on_termination
from raftos_cli.kv.values import preview, text_or_base64

if TYPE_CHECKING:
    from raftos.client.following import Following, StreamItem
    from raftos.client.kv import BlockingKv, KeyChange

MIN_PIPE_BYTES = 4096


@click.command(
    "watch",
    cls=Wrapping,
    examples="""
        raftos kv watch greeting
        raftos kv watch config/ --prefix
        raftos kv watch jobs/ --prefix --since 0 -o json
        raftos kv watch app --initial -- sh -c 'cat >new && [ -s new ] && mv new app'
    """,
)
@click.argument("key", type=Text(), required=False, shell_complete=keys)
@click.option("--prefix", is_flag=True, help="Watch every key that starts with KEY.")
@click.option("--all", "every", is_flag=True, help="Watch all keys.")
@click.option(
    "--since",
    type=Revision(),
    metavar="REV|TIME",
    help="Start after this revision, or at this time.  [default: now]",
)
@click.option(
    "--initial", is_flag=True, help="Start with the current values, and catch up after a compaction."
)
@keep_trying_option
@pass_invocation
@click.pass_context
def watch(
    ctx: click.Context,
    run: Invocation,
    key: str | None,
    prefix: bool,
    since: int | Time | None,
    *,
    every: bool = False,
    initial: bool = False,
    keep_trying: bool = False,
) -> None:
    """Print the changes of KEY as they happen, or run CMD for each.

    Runs until interrupted, and fails over to another member automatically. Each line is PUT KEY with version,
    revision and value, or DELETE KEY or EXPIRE KEY. The value is omitted if the key has changed again. In
    JSON each line is one object, with the whole value.

    CMD receives the value on stdin, which is empty for a deleted key, and RAFTOS_KEY, RAFTOS_CHANGE (put,
    delete or expire) and RAFTOS_REVISION in its environment. RAFTOS_LAST is true for the change that
    completes a revision, or the initial values, and otherwise false. If CMD fails, that is reported and the
    watch continues.
    """
    if every == (key is not None):
        raise click.UsageError("Give either KEY, or --all to watch every key.")
    if initial and since is not None:
        raise click.UsageError("Give either --initial or --since.")
    words = words_of(ctx)
    run.is_only_printing = not words
    with run.client() as client, run.outlasting(has_begun=keep_trying):
        source = _Changes(run, client.kv, key or "", is_prefix=prefix or every)
        for change in source.from_current() if initial else source.since(since):
            if words:
                _run(run, words, change, is_last=source.is_last(change))
            else:
                source.unprinted.append(change)


class _MarkingWatch:
    """Passes on a watch's batches, and notes in `last` which of their changes complete a revision."""

    def __init__(
        self, changes: Following[KeyChange], last: set[tuple[int, str]], flush: Callable[[], None]
    ) -> None:
        from raftos.client.kv.consistent import UnknownKeys

        self._changes = changes
        self._last = last
        self._flush = flush
        self._unknown = UnknownKeys()

    def news(self) -> list[StreamItem[KeyChange]]:
        """Return the watch's next batch, and record which of its changes complete a revision."""
        from raftos.client.kv.consistent import changes_in

        self._flush()
        updates = self._changes.news()
        self._last.clear()
        for revision, changes in groupby(changes_in(updates), lambda change: change.revision):
            known = [change.key for change in changes if self._unknown.note(change)]
            if known and not self._unknown:
                self._last.add((revision, known[-1]))
        return updates


class _Changes:
    """The changes of one key, or of the keys under a prefix."""

    def __init__(self, run: Invocation, kv: BlockingKv, key: str, *, is_prefix: bool) -> None:
        self._run = run
        self._kv = kv
        self._key = key
        self._is_prefix = is_prefix
        self._delivered: dict[str, int] = {}
        """The revision of each key whose last delivered change is a put."""
        self._listed_at: int | None = None
        self._last: set[tuple[int, str]] = set()
        """The revision and key of each change of the current batch that completes a revision."""
        self.unprinted: list[KeyChange] = []
        """They are printed together, before the next wait for the cluster."""

    def _flush(self) -> None:
        changes = self.unprinted
        self.unprinted = []
        self._run.output.lines(list(map(_as_json, changes)), lambda: map(_as_text, changes))

    def is_last(self, change: KeyChange) -> bool:
        """Whether the changes up to this one, which was just yielded, add up to a state that existed."""
        return (change.revision, change.key) in self._last

    def since(self, start: int | Time | None) -> Iterator[KeyChange]:
        """Yield the changes after a revision or from a time; without either, from now."""
        from raftos.client.following import Bookmark

        return (item for item in read_since(self._run, self._watch, start) if not isinstance(item, Bookmark))

    @contextmanager
    def _watch(self, revision: int | None) -> Iterator[_MarkingWatch]:
        self._flush()
        with self._kv.watch(self._key, prefix=self._is_prefix, since=revision, values=True) as changes:
            yield _MarkingWatch(changes, self._last, self._flush)

    def from_current(self) -> Iterator[KeyChange]:
        """Yield the current values, then their changes. After a compaction, yield what differs."""
        while True:
            try:
                yield from self._differences()
                for change in self.since(self._listed_at):
                    self._delivered.pop(change.key, None)
                    if change.kind == "put":
                        self._delivered[change.key] = change.revision
                    yield change
            except Compacted:
                self._run.output.remark("the missed changes were compacted; reading the current values")
            else:
                return

    def _differences(self) -> list[KeyChange]:
        """Read the current values, and return the changes from what has been delivered so far."""
        from raftos.client.kv import KeyChange

        self._kv.watch(self._key, prefix=self._is_prefix)  # Validates the key, and does not connect.
        # A key sorts before all others that start with it.
        page = self._kv.read_all(self._key) if self._is_prefix else self._kv.page(self._key, limit=1)
        items = [each for each in page.items if self._is_prefix or each.key == self._key]
        now_ms = int(time.time() * 1000)
        current = {item.key: item.revision for item in items}
        changes = [
            KeyChange("put", item.key, item.version, item.revision, time_ms=now_ms, value=item.value)
            for item in items
            if self._delivered.get(item.key) != item.revision
        ]
        gone = sorted(self._delivered.keys() - current.keys())
        changes += [KeyChange("delete", key, None, page.revision, now_ms) for key in gone]
        self._listed_at = page.revision
        self._delivered = current
        self._last = {(change.revision, change.key) for change in changes[-1:]}
        return changes


def _as_text(change: KeyChange) -> str:
    version = "" if change.version is None else f" version={change.version}"
    shown = "" if change.value is None else f" {preview(change.value)}"
    return f"{change.kind.upper()} {one_line(change.key)}{version} revision={change.revision}{shown}"


def _as_json(change: KeyChange) -> dict[str, Any]:
    version = {} if change.version is None else {"version": change.version}
    shown = {} if change.value is None else text_or_base64(change.value)
    where = {"revision": change.revision, "time_ms": change.time_ms}
    return {"kind": change.kind, "key": change.key, **version, **where, **shown}


def _run(run: Invocation, words: Sequence[str], change: KeyChange, *, is_last: bool) -> None:
    """Run the command for one change, skipping superseded puts. Raises InvalidInput if it cannot start."""
    from raftos.client.process_tree import run_command

    if change.kind == "put" and change.value is None:
        return
    variables = {
        "RAFTOS_KEY": change.key,
        "RAFTOS_CHANGE": change.kind,
        "RAFTOS_REVISION": str(change.revision),
        "RAFTOS_LAST": "true" if is_last else "false",
    }
    try:
        with unwind_on_termination(), _filled_stdin(change.value or b"") as stdin:
            done = run_command(words, stdin=stdin, env=os.environ | variables)
    except OSError as error:
        raise InvalidInput(f"{words[0]!r} cannot be run: {error.strerror or error}") from error
    if done.returncode != 0:
        run.output.say(
            f"{words[0]} exited with {done.returncode} for revision {change.revision} of {change.key}"
        )


@contextmanager
def _filled_stdin(value: bytes) -> Iterator[IO[bytes]]:
    """Yield a full pipe, or a file if `value` fits none: killing this process must not cut the value."""
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb") as pipe:
        with os.fdopen(writing, "wb", buffering=0) as inlet:
            if sys.platform == "linux":
                import fcntl

                with suppress(OSError):
                    fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, len(value))
            if never_blocks := hasattr(os, "set_blocking"):  # Windows has it from Python 3.12.
                os.set_blocking(writing, False)
            fits = (never_blocks or len(value) <= MIN_PIPE_BYTES) and inlet.write(value) == len(value)
        if fits:
            yield pipe
            return
    with tempfile.TemporaryFile() as file:
        file.write(value)
        file.seek(0)
        yield file
