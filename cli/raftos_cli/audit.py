"""`raftos audit`: the log of logins and administrative actions, with caller, address and result."""

from __future__ import annotations

import time
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import click

from raftos_cli.common.base import Command, Invocation, Moment, pass_invocation
from raftos_cli.common.follow import local_time
from raftos_cli.common.sanitizer import one_line

if TYPE_CHECKING:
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
    entries: list[Entry] = []
    after = 0
    with run.client() as client, run.outlasting(has_begun=False) if follow else nullcontext():
        while True:
            page = client.access.audit(after=after, since_ms=max(0, since_ms), limit=PAGE_SIZE)
            after = page[-1].number if page else after
            if follow:
                for entry in page:
                    run.output.line(_value(entry), lambda entry=entry: _line(entry))  # type: ignore[misc]
            entries += page
            if len(page) < PAGE_SIZE:
                if not follow:
                    break
                time.sleep(POLL_INTERVAL_S)
    run.output.data([_value(entry) for entry in entries], lambda: "\n".join(map(_line, entries)) or None)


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
