"""The conditions that keep a member from participating, ordered by severity.

| reason     | begins with                                   | ends with              |
|------------|-----------------------------------------------|------------------------|
| `distrust` | a state that was found wrong                  | a new member           |
| `disk`     | a journal that could not be written           | the next write         |
| `apply`    | entries that could not be applied             | the next entry applied |
| `save`     | a state that could not be committed           | the next commit        |

A member in trouble does not lead, acknowledges what is durable, and says why it serves nothing.
"""

from __future__ import annotations

from typing import Literal

Reason = Literal["distrust", "disk", "apply", "save"]
GRAVEST_FIRST: tuple[Reason, ...] = ("distrust", "disk", "apply", "save")


class Troubles:
    """All present reasons, with their sentences."""

    def __init__(self) -> None:
        self._sentences: dict[Reason, str] = {}

    def __contains__(self, reason: Reason) -> bool:
        return reason in self._sentences

    @property
    def gravest(self) -> str | None:
        return next((self._sentences[reason] for reason in GRAVEST_FIRST if reason in self._sentences), None)

    def note(self, reason: Reason, sentence: str | None) -> bool:
        """Keep the sentence of a reason, or forget the reason with None. Whether `gravest` changed."""
        if self._sentences.get(reason) == sentence:
            return False
        before = self.gravest
        if sentence is None:
            del self._sentences[reason]
        else:
            self._sentences[reason] = sentence
        return self.gravest != before
