"""`raftos audit`: the log of logins and administrative actions, with caller, address and result."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from raftos_cli.common.base import Command, Invocation, Moment, pass_invocation
from raftos_cli.common.follow import local_time
from raftos_cli.common.lists import print_values
from raftos_cli.common.sanitizer import one_line

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.state.domains.audit import Entry

PAGE_SIZE = 1_000
POLL_INTERVAL_S = 0.5


@click.command(
    "audit",
    cls=Command,
    examples="""
        raftos audit
        raftos audit --since 1h
        raftos audit -f -o json
    """,
)
@click.option(
    "--since",
    type=Moment(bare_seconds=True),
    metavar="TIME",
    help="Start at this date, or this long ago.  [default: 24h]",
)
@click.option("-f", "--follow", is_flag=True, help="Follow new entries until Ctrl-C.")
@pass_invocation
def audit(run: Invocation, since: int | None, follow: bool) -> None:
    """Print the audit log of logins and administrative actions.

    Rejected requests and repeated failures are counted: first after a minute, then once an hour.
    """
    since_ms = int((time.time() - 24 * 3600) * 1000) if since is None else since
    with run.client() as client, run.outlasting(has_begun=False) if follow else nullcontext():
        entries = _entries(client, max(0, since_ms), follow=follow)
        if follow or run.format == "table":
            for entry in entries:
                run.output.line(_value(entry), partial(_line, entry))
        else:
            print_values(run.output, map(_value, entries), is_bare=True)


def _entries(client: Client, since_ms: int, *, follow: bool) -> Iterator[Entry]:
    """Yield the entries from this time on; with `follow`, also those that are added."""
    after = 0
    while True:
        page = client.access.audit(after=after, since_ms=since_ms, limit=PAGE_SIZE)
        yield from page
        after = page[-1].number if page else after
        if len(page) < PAGE_SIZE:
            if not follow:
                return
            time.sleep(POLL_INTERVAL_S)


def _value(entry: Entry) -> dict[str, Any]:
    """Return the JSON form of an audit entry."""
    return {
        "at_ms": entry.at_ms,
        "who": entry.who,
        "from": entry.address,
        "action": entry.action,
        "subject": entry.subject,
        "result": entry.result,
    }


def _line(entry: Entry) -> str:
    """Format an audit entry on one line."""
    at = local_time(entry.at_ms)
    return one_line(
        f"{at}  {entry.who or '-'}  {entry.address or '-'}  {entry.action} {entry.subject}  {entry.result}"
    )
