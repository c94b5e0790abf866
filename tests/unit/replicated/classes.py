"""Replicated classes for tests, and a member to run them on."""

import random
import time
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import raftos
from raftos.state.domains.replicated.domain import KEEP_MS, due
from tests.unit.api.harness import Api
from tests.unit.api.restricted import client_of


@dataclass
class Guest:
    name: str
    meals: tuple[str, ...] = ()


class Seats(raftos.Replicated):
    taken: dict[str, str] = {}
    rows: dict[tuple[int, str], list[Guest]] = {}
    note: Any = None

    @raftos.command
    def book(self, seat: str, name: str = "ada") -> bool:
        return self.taken.setdefault(seat, name) == name

    @raftos.command
    def seat(self, row: int, *, guests: list[Guest]) -> list[Guest]:
        self.rows[row, "A"] = guests
        return guests

    @raftos.command
    def write(self, note: Any) -> None:
        self.note = note

    @raftos.command
    def misbehave(self, how: str) -> None:
        self.book("before")
        MISTAKES[how](self)

    @raftos.query
    def get(self, field):
        return getattr(self, field)

    @raftos.query
    def run(self, function):
        return function(self)


def exhaust_memory(_seats):
    raise MemoryError


MISTAKES = {
    "raise": lambda seats: seats.taken["nobody"],
    "attribute": lambda seats: setattr(seats, "other", 1),
    "memory": exhaust_memory,
    "random": lambda seats: seats.write(random.random()),
    "tuple": lambda seats: seats.write((1, 2)),
    "alias": lambda seats: seats.write(seats.taken),
    "object": lambda seats: seats.write(object()),
}


class CountedSeats(Seats, version=2, previous=Seats):
    note: str = ""
    sold: int = 0

    @raftos.migration
    def count(self, old):
        assert "unlucky" not in old.taken
        self.sold = len(old.taken)

    @raftos.command
    def book(self, seat: str, name: str = "ada") -> bool:
        self.sold += seat not in self.taken
        return super().book(seat, name)

    @raftos.query
    def total(self):
        return self.sold


@asynccontextmanager
async def two_processes(folder):
    """Yield a member, and the `replicated` of two clients."""
    async with Api(folder) as api, client_of(api) as one, client_of(api) as other:
        yield api, one.replicated, other.replicated


async def trim(api, days=0):
    """Do what the leader would do a minute, and some days, from now."""
    later_ms = api.consensus.cluster_time_ms() + KEEP_MS + 1000 + int(days * 86_400_000)
    while commands := api.member.read_now(lambda db: due(db, later_ms)):
        await api.member.submit_own(commands[0], time.monotonic() + 60)
