"""Options and status messages shared by the commands that follow events.

These commands print one unbuffered line per event until they are interrupted or stdout is closed. If their
member fails they continue on another one. A failover is reported on stderr if that is a terminal, and an
outage always.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from datetime import UTC, datetime
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

import click

from raftos.errors import Compacted
from raftos_cli.common.base import Invocation, ParamType, parsers
from raftos_cli.common.output import check_reader

if TYPE_CHECKING:
    from raftos.client.events import Event
    from raftos.client.following import Bookmark, Interruption
    from raftos.client.kv import KeyChange

Value_co = TypeVar("Value_co", covariant=True)
Timed = TypeVar("Timed", "Event", "KeyChange")

OLDEST = -(10**15)
"""Counting back stops at the oldest retained revision."""
ATTEMPTS = 5
"""On a busy cluster, the oldest events can expire before they are sent."""

keep_trying_option = click.option(
    "--keep-trying",
    is_flag=True,
    help="Wait for a cluster that is unavailable at the start, as after a boot.",
)


class Follower(Protocol[Value_co]):
    """An event stream whose read blocks until it has events, progress notifications or interruptions."""

    def news(self) -> Sequence[Value_co | Bookmark | Interruption]: ...


class Time(NamedTuple):
    """A value of `--since` that is not a number."""

    time_ms: int


class Revision(ParamType[int | Time]):
    """A revision or a time; a negative number counts from the newest revision."""

    name = "revision"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | Time:
        text = str(value)
        digits = text.removeprefix("-")
        if digits.isascii() and digits.isdigit() and len(digits) < 17:
            return int(text)
        try:
            return Time(parsers().parse_time_ms(text))
        except ValueError:
            forms = "a whole number, -20 for the last twenty, or a time like 1h or 2026-11-21T14:03"
            self.fail(f"{text!r} is not a revision; write {forms}", param, ctx)


def number_or_time(text: str) -> int | Time:
    """Parse a message's number, or else a time. Raises ValueError."""
    try:
        return int(parsers().whole_number(0)(text))
    except ValueError as error:
        with suppress(ValueError):
            return Time(parsers().parse_time_ms(text))
        raise ValueError(f"{error}; a time is written like 1h or 2026-11-21T14:03") from None


def read_since(
    run: Invocation,
    follow: Callable[[int | None], AbstractContextManager[Follower[Timed]]],
    since: int | Time | None,
) -> Iterator[Timed | Bookmark]:
    """Yield the items of `follow(revision)` after a revision, or the retained ones from a time on."""
    from raftos.client.following import Bookmark

    if not isinstance(since, Time):
        with follow(since) as stream:
            yield from chain.from_iterable(read_updates(run, stream))
        return
    has_begun = False
    for attempt in range(ATTEMPTS):
        is_complete = not (attempt and since.time_ms)
        try:
            for item in read_since(run, follow, OLDEST if attempt else 0):
                if not isinstance(item, Bookmark) and item.time_ms < since.time_ms:
                    is_complete = True
                    continue
                if not (has_begun or is_complete):
                    run.output.warn("older events were compacted, so some since that time may be missing")
                has_begun = True
                yield item
        except Compacted:
            if has_begun or attempt == ATTEMPTS - 1:
                raise
        else:
            return


def read_updates(run: Invocation, events: Follower[Value_co]) -> Iterator[list[Value_co | Bookmark]]:
    """Yield a stream's batches of events and progress notifications; report interruptions on stderr."""
    from raftos.client.following import Bookmark, Interruption

    lost = False
    # A connected stream retries indefinitely, so suppress the "waiting for the cluster" notice.
    run.is_served = True
    while updates := events.news():
        for item in updates:
            if isinstance(item, Interruption):
                lost = True
                run.output.remark(
                    f"lost the connection to {item.member or 'the member'} ({item.error.message})"
                )
            elif isinstance(item, Bookmark):
                check_reader()
                if lost:
                    lost = False
                    run.output.remark(f"following {item.member}")
        yield [item for item in updates if not isinstance(item, Interruption)]


def local_time(time_ms: int) -> str:
    """Format a time in the local zone, as the dashboard does: `2027-01-16 09:30:00`."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time_ms / 1000))


def timestamp(time_ms: int) -> str:
    """Format a time: as `local_time` on a terminal, and for programs as RFC 3339 in UTC."""
    return local_time(time_ms) if sys.stdout.isatty() else exact_time(time_ms)


def exact_time(time_ms: int) -> str:
    """Format a time as RFC 3339 in UTC, which can be passed to another command."""
    moment = datetime.fromtimestamp(time_ms / 1000, UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
