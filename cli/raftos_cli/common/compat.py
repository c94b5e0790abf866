"""Detection of a running cluster of the first release, whose members cannot read this version's log."""

from __future__ import annotations

from collections.abc import Sequence

from raftos.errors import Conflict, NotEnabled


def require_joinable(endpoints: Sequence[str] | None, context: str | None, timeout_s: float) -> None:
    """Raise Conflict for a 0.1.0 cluster, which would accept the join. Only 0.1.0 has no `whoami`."""
    from raftos.client import Client, contexts

    if not contexts.resolve(endpoints, context).token.isalnum():
        return  # 0.1.0 accepts no newer token, and a join token may not call `whoami`.
    try:
        with Client(endpoints, context, timeout_s=timeout_s) as client:
            client.access.whoami()
    except NotEnabled as error:
        raise Conflict(
            "that cluster runs the first release of raftos, which this version cannot join; "
            "stop all its members, upgrade them, start them, and join again"
        ) from error
