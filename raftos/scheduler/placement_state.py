"""What one round of placement leaves for the next."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import lru_cache

from raftos.scheduler.fit import Room
from raftos.scheduler.nodes import FirstSlots, Reservation
from raftos.scheduler.search import Search


class PlacementState:
    """The reservations and searches that outlast a round. Only its own methods assign its fields."""

    def __init__(self) -> None:
        self.reserving: dict[int, None] = {}
        """Submissions that keep their turn until a task is placed, because nodes are reserved for them."""
        self.reservations: dict[str, Reservation] = {}
        """Those of the last round, by node."""
        self.withheld: dict[str, set[str]] = {}
        """The limits that the last round kept free for each principal's large tasks."""
        self.first_slots: Callable[[int, int], FirstSlots] = lru_cache(4)(lambda _submission, _second: {})
        """Returns the memo that `reservations.py` fills for a submission during one second."""
        self.searches: defaultdict[tuple[str, int], Search] = defaultdict(Search)
        """Reused by later rounds. The key is "free" or "reservable", and the number of reservations."""
        self.searched_rooms: dict[str, Room] = {}
        """The rooms of the last round, if it spent its budget before it placed a task."""

    def keep_turns(self, submissions: Iterable[int]) -> None:
        """Let these submissions go first in later rounds."""
        self.reserving.update(dict.fromkeys(submissions))

    def end_turn(self, submission: int) -> None:
        """End the turn that a submission has kept, if any."""
        self.reserving.pop(submission, None)

    def record_round(self, reservations: dict[str, Reservation], withheld: dict[str, set[str]]) -> None:
        """Record what a complete round has reserved."""
        self.reservations = reservations
        self.withheld = withheld

    def record_search(self, rooms: dict[str, Room]) -> None:
        """Record the rooms with which the next round continues a search; none if it has finished."""
        self.searched_rooms = rooms
