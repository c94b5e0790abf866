"""`raftos level`: shows the cluster's feature level, and enables one that is held back."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from raftos_cli.common.base import Group, Invocation, pass_invocation
from raftos_cli.common.phases import phases
from raftos_cli.common.sanitizer import one_line

if TYPE_CHECKING:
    from raftos.rpc.cluster import LevelStatus

level = Group(
    "level",
    help="Show or enable the feature level after an upgrade.",
    examples="""
        raftos level show
        raftos level enable
    """,
)


@level.command("show", examples="raftos level show")
@pass_invocation
def show(run: Invocation) -> None:
    """Show the level, and what the next one waits for.

    It also lists the clients of older versions that the members have served since they started.
    """
    with run.client() as client:
        _print(run, client.members.level())


@level.command("enable", examples="raftos level enable")
@pass_invocation
def enable(run: Invocation) -> None:
    """Enable the feature level that `hold_level` holds back.

    It waits until the members have migrated. Afterwards no member can return to its previous version.
    """
    with run.client() as client, phases(run, "waiting for the members to migrate"):
        status = client.members.enable_level()
    _print(run, status)


def _print(run: Invocation, status: LevelStatus) -> None:
    import msgspec

    lines = [f"level {status.enabled} is enabled", *next_level(status)]
    lines += [f"{each.name} at {each.address} uses version {each.version}" for each in status.older_clients]
    run.output.data(msgspec.to_builtins(status), lambda: "\n".join(map(one_line, lines)))


def next_level(status: LevelStatus) -> Iterator[str]:
    """Yield messages that say what a level that is not enabled waits for."""
    if status.migrating:
        yield f"the state is being migrated on {', '.join(status.migrating)}"
    elif status.enabled < status.newest:
        for reason, names in (
            ("waits for the upgrade of", status.behind),
            ("waits for a response from", status.unreachable),
            ("is held back by", status.held_by),
        ):
            if names:
                yield f"level {status.newest} {reason} {', '.join(names)}"
