"""The rule for commands that take access away: name each member that has not confirmed it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from raftos.errors import RaftosError, Unauthorized

if TYPE_CHECKING:
    from raftos.client import Client
    from raftos_cli.common.base import Invocation


@contextmanager
def revoking(run: Invocation, client: Client, *, applies: bool = True) -> Iterator[None]:
    """Warn after the block of the members that have not applied it. Without `applies`, do nothing."""
    if not applies:
        yield
        return
    earlier: Sequence[str] | None = None
    with suppress(RaftosError):  # The block may end the caller's own token, which can then ask nothing.
        earlier = client.access.unconfirmed()
    yield
    try:
        members = client.access.unconfirmed()
    except RaftosError as error:  # The revocation has taken effect, so this is only a warning too.
        if earlier is None or not isinstance(error, Unauthorized):
            run.warn_once(f"it is unknown whether every member has confirmed this: {error.message}")
            return
        members = earlier
    for name in members:
        run.warn_once(
            f"{name} has not confirmed this: it is down, cut off or behind. Until it catches up, it allows "
            "stale reads, and `exec` and task output on itself, as before. If a credential was stolen, "
            f"stop the daemon on {name} until it can reach the other members."
        )
