"""Checks that a node may be removed, removes a member, and prints the progress."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftos.errors import Conflict, Unavailable

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.rpc.cluster import Changed
    from raftos_cli.common.base import Invocation


def volumes_on(client: Client, target: str, *, stale: bool = False) -> str:
    """Name the volumes on the node with this name or id."""
    if volumes := [each for each in client.volumes.list(stale=stale) if each.state != "removing"]:
        names = {target, *(each.name for each in client.machines.list(stale=stale) if each.id == target)}
        return ", ".join(each.name for each in volumes if each.node in names)
    return ""


def require_no_volumes(client: Client, target: str) -> None:
    """Raise Conflict if the node with this name or id has volumes, which no replica or backup holds."""
    if stranded := volumes_on(client, target):
        raise Conflict(
            f"these volumes exist only on {target}: {stranded}; move them with `raftos volume move`, delete "
            "them with `raftos volume rm`, or abandon them with --force"
        )


def remove_member(
    run: Invocation, client: Client, target: str, *, force: bool, timeout_s: float | None = None
) -> Changed:
    """Remove a member, and print the progress of moving its files.

    Raises Unavailable after `timeout_s`, and the errors of `members.remove`.
    """
    progress: list[str] = []
    next_steps = f"repeat the command to continue, or run `raftos node remove {target} --cancel`"

    def report(left: str) -> None:
        if not progress:
            run.output.say(f"Moving the files of {target}. If this is interrupted, {next_steps}.")
        progress[:] = [left]
        run.output.say(f"Waiting: {left}.")

    try:
        return client.members.remove(target, force=force, timeout_s=timeout_s, on_progress=report)
    except TimeoutError:
        raise Unavailable("; ".join([f"{target} is not removed yet", *progress, next_steps])) from None
