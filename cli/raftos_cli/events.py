"""`raftos events`: prints past cluster events and follows new ones."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

import click
import msgspec

from raftos_cli.common.base import Command, Invocation, Text, pass_invocation
from raftos_cli.common.follow import Revision, Time, keep_trying_option, read_since, timestamp
from raftos_cli.common.output import one_line

if TYPE_CHECKING:
    from raftos.client.events import Event
    from raftos.client.following import Bookmark

DEFAULT_SINCE = -20
PLACEMENT = "files.placed"
"""A node that leaves or returns causes dozens of these events, which would hide all others."""
LOOKBACK = -1000
"""Where the search for the last other events starts."""


@click.command(
    "events",
    cls=Command,
    examples="""
        raftos events
        raftos events -f --topic kv --prefix config/
        raftos events --since 1h -o json
    """,
)
@click.option(
    "--since",
    type=Revision(),
    default=DEFAULT_SINCE,
    metavar="REV|TIME",
    help="Start after this revision, or at this time; 0: all retained, -N: the last N.  [default: -20]",
)
@click.option("-f", "--follow", is_flag=True, help="Follow new events until Ctrl-C.")
@click.option(
    "--topic",
    "topics",
    multiple=True,
    type=Text(),
    metavar="T",
    help="Show only these topics, like kv or kv.written.",
)
@click.option(
    "--prefix", type=Text(), default="", metavar="P", help="Show only events whose subject starts with P."
)
@keep_trying_option
@pass_invocation
def events(
    run: Invocation,
    since: int | Time,
    follow: bool,
    topics: tuple[str, ...],
    prefix: str,
    *,
    keep_trying: bool = False,
) -> None:
    """Print cluster events, one per line.

    Each line has the revision, time, type, subject and other fields; in JSON it is one object. With --follow
    it runs until interrupted, and fails over to another member without losing, reordering or repeating
    events. A terminal shows files.placed only with --topic or -o json.
    """
    from raftos.client.following import Bookmark

    give_up_s = None if follow else run.timeout_s
    hides_placement = sys.stdout.isatty() and not (topics or prefix or run.output.as_json)
    looks_back = hides_placement and since == DEFAULT_SINCE
    if looks_back:
        since = LOOKBACK
    with run.client() as client, run.outlasting(has_begun=keep_trying):
        items = read_since(
            run,
            lambda revision: client.events(topics, prefix=prefix, since=revision, give_up_s=give_up_s),
            since or Time(0),
        )
        if hides_placement:
            items = (item for item in items if isinstance(item, Bookmark) or item.type != PLACEMENT)
        if looks_back:
            items = _from_last_revisions(items, -DEFAULT_SINCE)
        for item in items:
            if not isinstance(item, Bookmark):
                _print(run, item)
            elif not follow:
                return


def _from_last_revisions(items: Iterator[Event | Bookmark], count: int) -> Iterator[Event | Bookmark]:
    """Skip all but the last `count` revisions of the past, which ends at the first bookmark."""
    from raftos.client.following import Bookmark

    past: dict[int, list[Event]] = {}
    for item in items:
        if isinstance(item, Bookmark):
            for revision in list(past)[-count:]:
                yield from past[revision]
            yield item
            break
        past.setdefault(item.revision, []).append(item)
    yield from items


def _print(run: Invocation, event: Event) -> None:
    value = {"type": event.type, "revision": event.revision, "time_ms": event.time_ms, **event.fields}
    run.output.line(value, lambda: _line(event))


def _line(event: Event) -> str:
    """Format an event on one line: its first field as a bare value, and the others as `name=value`."""
    subject, *others = event.fields.items()
    rest = [f"{name}={_shown(value)}" for name, value in others]
    words = [f"{event.revision:>7}", timestamp(event.time_ms), f"{event.type:<18}", _shown(subject[1]), *rest]
    return "  ".join(words).rstrip()


def _shown(value: object) -> str:
    """Format an event's field on one line: text as it is, anything else as JSON."""
    return one_line(value if isinstance(value, str) else msgspec.json.encode(value).decode())
