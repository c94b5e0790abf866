"""`raftos recover`: recovers a cluster after the permanent loss of its quorum."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import click

from raftos.errors import InvalidInput
from raftos_cli.common.base import Command, Invocation, pass_invocation


@click.command(
    "recover",
    cls=Command,
    examples="""
        raftos recover --config /var/lib/raftos/member.json
        raftos recover --config /var/lib/raftos/member.json --yes shop
        raftos recover --config /var/lib/raftos/member.json --truncate-journal
    """,
)
@click.option(
    "--config",
    required=True,
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Configuration file of the surviving member.",
)
@click.option(
    "--yes", "answer", metavar="CLUSTER", help="Confirm with the cluster's name instead of a prompt."
)
@click.option(
    "--truncate-journal",
    is_flag=True,
    help="Only discard a damaged end of the journal, and keep all members. This can lose acknowledged "
    "writes, unless a power cut caused the damage.",
)
@click.option(
    "--without",
    metavar="NAME",
    multiple=True,
    help="Give up this member, which accepts a connection but does not respond. Repeatable.",
)
@pass_invocation
def recover(
    run: Invocation, config: Path, answer: str | None, truncate_journal: bool, without: tuple[str, ...]
) -> None:
    """Recover from permanent quorum loss using one member.

    It becomes the only voter. Acknowledged writes that it had not received are lost. All other members are
    removed and must rejoin with new ids. It exits 4 while any member of the cluster responds, and
    while one that may be frozen is not named with --without.
    """
    given_up = [f"--without={name}" for name in without]
    if truncate_journal:
        value = run_recovery(config, answer, "--truncate-journal", *given_up)
        run.output.data(value, lambda: None)
        run.output.say(
            f"Discarded {value['size_bytes']} bytes after entry {value['last_index']}. Any acknowledged "
            "write in them may be lost. Start the members whose journals are intact, then this one."
        )
        return
    value = run_recovery(config, answer, *given_up)
    run.output.data(value, lambda: None)
    lost = len(value["dropped"])
    run.output.say(
        f"{value['member']} is the only voter of {value['cluster']!r} now, in term {value['term']}, and "
        f"continues without {lost} other{'' if lost == 1 else 's'}. Next, rejoin the other "
        "members and start this one, in the order of 'Disaster recovery' in the manual."
    )
    run.output.say(
        "Then repeat recent revocations: a revoked token, a removed user or a withdrawn grant works again if "
        "this member had not received that change."
    )


def run_recovery(config: Path, answer: str | None, *options: str) -> dict[str, Any]:
    """Run the recovery, prompting for the cluster's name if `answer` is None. Raises RaftosError."""
    from raftos_cli.common.offline import run_offline

    require_confirmation(answer)
    given = () if answer is None else ("--yes", answer)
    return run_offline("recover", "--config", config, *options, *given, asks=answer is None)


def require_confirmation(answer: str | None) -> None:
    """Raise InvalidInput if `answer` is None and there is no terminal to prompt on."""
    if answer is None and not sys.stdin.isatty():
        raise InvalidInput(
            "recovery can discard acknowledged writes; confirm with --yes CLUSTER, the cluster's name"
        )
