"""Two versions each of the guide's seats and of a work queue."""

import raftos


class SeatsV1(raftos.Replicated):
    taken: dict[str, str] = {}

    @raftos.command
    def book(self, seat: str, name: str) -> bool:
        return self.taken.setdefault(seat, name) == name

    @raftos.query
    def owners(self) -> dict[str, str]:
        return self.taken


class SeatsV2(SeatsV1, version=2, previous=SeatsV1):
    sold: int = 0

    @raftos.migration
    def count_seats(self, old: SeatsV1) -> None:
        self.sold += len(old.taken)

    @raftos.command
    def book(self, seat: str, name: str) -> bool:
        self.sold += seat not in self.taken
        return self.taken.setdefault(seat, name) == name

    @raftos.query
    def count(self) -> int:
        return self.sold


class QueueV2(raftos.WorkQueue, version=2, previous=raftos.WorkQueue):
    description: str = ""


SEATS = {1: SeatsV1, 2: SeatsV2}
QUEUES = {1: raftos.WorkQueue, 2: QueueV2}
