"""The conditions that keep a member from participating, ordered by severity.

| reason     | set when                             | cleared by                 |
|------------|--------------------------------------|----------------------------|
| `distrust` | the state is found to be corrupt     | replacing the member       |
| `disk`     | the journal cannot be written        | the next successful write  |
| `apply`    | committed entries cannot be applied  | the next applied entry     |
| `save`     | the state's SQLite commit fails      | the next successful commit |

An unhealthy member does not lead, and rejects requests with the reason. It still acknowledges durable
entries.
"""

from __future__ import annotations

from typing import Literal

Reason = Literal["distrust", "disk", "apply", "save"]
BY_SEVERITY: tuple[Reason, ...] = ("distrust", "disk", "apply", "save")


class Troubles:
    """The active unhealthy conditions of a member, each with its error message."""

    def __init__(self) -> None:
        self._messages: dict[Reason, str] = {}

    def __contains__(self, reason: Reason) -> bool:
        return reason in self._messages

    @property
    def most_severe(self) -> str | None:
        return next((self._messages[reason] for reason in BY_SEVERITY if reason in self._messages), None)

    def note(self, reason: Reason, message: str | None) -> bool:
        """Set or clear (None) the error for `reason`. Returns whether the most severe error changed."""
        if self._messages.get(reason) == message:
            return False
        before = self.most_severe
        if message is None:
            del self._messages[reason]
        else:
            self._messages[reason] = message
        return self.most_severe != before
