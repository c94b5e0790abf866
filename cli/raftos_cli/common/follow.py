"""Options and status messages shared by the commands that follow events.

These commands print one unbuffered line per event until they are interrupted or stdout is closed. If their
member fails they continue on another one. The failover is reported on stderr if that is a terminal, and never
on stdout.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import click

from raftos_cli.common.base import Invocation, ParamType
from raftos_cli.common.output import check_reader

if TYPE_CHECKING:
    from raftos.client.following import Bookmark, Interruption

Value_co = TypeVar("Value_co", covariant=True)


class Follower(Protocol[Value_co]):
    """An event stream whose read blocks until it has events, progress notifications or interruptions."""

    def news(self) -> Sequence[Value_co | Bookmark | Interruption]: ...


class Revision(ParamType[int]):
    """A revision; a negative number counts from the newest."""

    name = "revision"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        text = str(value)
        digits = text.removeprefix("-")
        if not (digits.isascii() and digits.isdigit() and len(digits) < 17):
            self.fail(
                f"{text!r} is not a revision; write a whole number, -20 for the last twenty", param, ctx
            )
        return int(text)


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
    if sys.stdout.isatty():
        return local_time(time_ms)
    moment = datetime.fromtimestamp(time_ms / 1000, UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
