"""Checks that an idempotency key has returned the submission that was asked for."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftos.errors import Conflict
from raftos.state.domains.tasks.types import MAX_COMMAND_CHARACTERS, Submit

if TYPE_CHECKING:
    from raftos.client.tasks import AsyncTasks


def key_conflict(command: Submit, holder: str, difference: str) -> Conflict:
    return Conflict(
        f"the key {command.key!r} belongs to task {holder}, which has {difference}; "
        "nothing new was submitted, so use another key"
    )


async def require_same_work(tasks: AsyncTasks, command: Submit, holder: str, items: Sequence[str]) -> None:
    """Raise Conflict unless `holder` has this command, and its tasks so far have these items."""
    stored = await tasks.show(holder)
    if stored.argv != command.spec.argv or (stored.image or None) != command.spec.image:
        raise key_conflict(command, holder, "a different command, script or inputs")
    if not items:
        return
    async for page in tasks.pages(submission=holder):
        found = {task.id: task.item for task in page}
        shortened = [name for name, item in found.items() if len(item or "") == MAX_COMMAND_CHARACTERS]
        found |= {task.id: task.item for task in await tasks.show_many(shortened)}
        for name, item in found.items():
            number = int(name.partition(".")[2] or 0)
            if not 0 < number <= len(items) or item != items[number - 1]:
                raise key_conflict(command, holder, "different items")
