"""Reports that `--key` has returned an earlier submission."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftos.errors import RaftosError, Unavailable
from raftos_cli.common.base import Invocation
from raftos_cli.common.follow import local_time

if TYPE_CHECKING:
    from raftos.client import Client


class KeyCheck:
    """Create it before submitting. A repeat has the same response as the original, but ids only grow."""

    def __init__(self, client: Client, key: str | None) -> None:
        self._client = client
        self._latest_id = 0 if key is None else _latest_id(client)

    def warn_if_repeated(self, run: Invocation, id: str) -> None:
        """Warn if the submission `id` existed before, which means that its key was already used."""
        if int(id) > self._latest_id:
            return
        message = f"this key was already submitted as {id}"
        with suppress(RaftosError):  # The submission has succeeded, so this must not fail.
            task = self._client.tasks.show(id)
            message += f" at {local_time(task.created_ms)} ({task.state})"
            if task.state in {"failed", "cancelled"}:
                message += f"; `raftos task retry {id}` runs it again"
        run.output.warn(message)


def _latest_id(client: Client) -> int:
    """Return the id of the newest visible submission; 0 if there is none, or it cannot be read."""
    try:
        rows = client.tasks.submissions(limit=1)
    except Unavailable:  # The submission would wait for the same timeout again.
        raise
    except RaftosError:  # The caller may still be able to submit.
        return 0
    return int(rows[0].id) if rows else 0
