"""Removes a member, and prints the progress."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftos.errors import Unavailable

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos.rpc.cluster import Changed
    from raftos_cli.common.base import Invocation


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
