"""Simulated chat clients: they post, reply, edit, redact, mark, create and archive rooms, and read history.

Every text is unique, so each message can be traced to its request. `rooms.py` has the reference model against
which the results are checked.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable

from raftos.errors import NotFound
from raftos.state.command import Command, Ok
from raftos.state.domains.chat import Archive, Create, Edit, History, Mark, Post, Redact
from tests.simulation.caller import ATTEMPT_S, Caller, confirm
from tests.simulation.history import Asked, Violation
from tests.simulation.world import World

OPENED = (Create("hall"), Create("lounge", keep_messages=12), Create("attic", keep_ms=1_500))
"""The initial rooms: one without retention, one limited by count, and one by age."""


class Chatter(Caller):
    """A chat client. `rooms` is a list shared by all clients, to which they add their new rooms."""

    def __init__(self, world: World, name: str, rooms: list[str], *, pace_s: float = 0.1) -> None:
        super().__init__(world, name, pace_s=pace_s)
        self._rooms = rooms
        self._own_messages: list[tuple[str, int]] = []
        self._numbers = itertools.count(1)
        self._actions: tuple[tuple[int, Callable[[], None]], ...] = (
            (60, self._post),
            (10, self._edit),
            (6, self._redact),
            (8, self._mark),
            (14, self._read),
            (2, self._open),
            (1, self._archive),
        )

    def go(self) -> None:
        if not self.stopped:
            ((_, act),) = self.world.random.choices(self._actions, [weight for weight, _ in self._actions])
            act()

    def open_first(self, create: Create) -> None:
        """Create one of the initial rooms."""
        self.command(create, lambda _: None)

    def _ask(self, command: Command) -> None:
        self.command(command, lambda _: self._next())

    def _new_text(self) -> str:
        return f"{self.name}x{next(self._numbers)} {self.world.random.choice(('yes', 'no', 'perhaps'))}"

    def _pick_message(self) -> tuple[str, int]:
        """Pick a message: usually the client's own, else a random one that may not exist."""
        if self._own_messages and self.world.random.random() < 0.8:
            return self.world.random.choice(self._own_messages[-20:])
        return self.world.random.choice(self._rooms), self.world.random.randint(1, 40)

    def _post(self) -> None:
        room = self.world.random.choice(self._rooms)
        reply_to = self.world.random.randint(1, 40) if self.world.random.random() < 0.1 else None
        self.command(Post(room, self.name, self._new_text(), reply_to), self._posted)

    def _posted(self, asked: Asked) -> None:
        if isinstance(asked.result, Ok):
            self._own_messages.append((asked.result.value["room"], asked.result.value["sequence"]))
        self._next()

    def _edit(self) -> None:
        room, sequence = self._pick_message()
        self._ask(Edit(room, sequence, self._new_text(), self.name))

    def _redact(self) -> None:
        self._ask(Redact(*self._pick_message(), self.name))

    def _mark(self) -> None:
        room, sequence = self._pick_message()
        self._ask(Mark(room, self.name, sequence))

    def _open(self) -> None:
        room = f"{self.name}-room{next(self._numbers)}"
        self._rooms.append(room)
        self._ask(Create(room, keep_messages=self.world.random.choice((None, 3))))

    def _archive(self) -> None:
        room = self.world.random.choice(self._rooms)
        self._ask(Archive(room if room.startswith(self.name) else f"no-{room}"))

    def _read(self) -> None:
        """Read a room's newest messages linearizably, and check that they include all acknowledged ones."""
        world, room, began = self.world, self.world.random.choice(self._rooms), self.world.now
        member = world.random.choice(world.names)

        def answered(value: object) -> None:
            if isinstance(value, int):
                try:
                    found = world.nodes[member].reader.query(History(room, last=5))
                    sequences, last = [message.sequence for message in found.items], found.last
                except NotFound:
                    sequences, last = [], 0
                _check_read(world, room, began, sequences, last)

        confirm(world, member, answered)
        world.after(ATTEMPT_S / 20, self._next)


def _check_read(world: World, room: str, began: float, sequences: list[int], last: int) -> None:
    known = world.history.posted_before(room, began)
    if last < known:
        raise Violation(f"a read of {room} ends at {last}, although {known} was acknowledged before it began")
    if sequences != list(range(last - len(sequences) + 1, last + 1)):
        raise Violation(f"a read of {room} has gaps: {sequences} of {last}")
