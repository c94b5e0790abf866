"""The base class of simulated clients, which send a request to any member and retry it at others."""

from __future__ import annotations

from collections.abc import Callable

from raftos.errors import NoQuorum, RaftosError
from raftos.state.command import Command, decode_result, encode_request
from tests.simulation.history import Asked
from tests.simulation.lives import CLUSTER_EPOCH_MS
from tests.simulation.world import World

ATTEMPT_S = 1.0
RETRY_FOR_S = 6.0


class Caller:
    """A simulated client that makes one call after another, at its own pace, until it is stopped."""

    def __init__(self, world: World, name: str, *, pace_s: float, hasty: bool = False) -> None:
        """A `hasty` client often uses short timeouts, and may give up after a NoQuorum error."""
        self.world = world
        self.name = name
        self.pace_s = pace_s
        self.hasty = hasty
        self.stopped = False

    def go(self) -> None:
        """Start the client's next operation."""
        raise NotImplementedError

    def _next(self) -> None:
        self.world.after(self.world.random.expovariate(1 / self.pace_s), self.go)

    def command(self, command: Command, then: Callable[[Asked], None]) -> None:
        """Submit a command, and call `then` when it has a result or is given up (`result` is None)."""
        asked = Asked(id=self.request_id(), command=command, began=self.world.now)
        self.ask(asked, lambda: then(asked))

    def ask(self, asked: Asked, then: Callable[[], None], first: str | None = None) -> None:
        """Send a request to `first` or any member, and retry with the same id until it ends or times out."""
        self.world.history.began(asked)
        self._attempt(asked, first or self.world.random.choice(self.world.names), then)

    def request_id(self) -> bytes:
        random = self.world.random
        created = self._time_ms()
        tail = bytearray(random.getrandbits(80).to_bytes(10, "big"))
        tail[0], tail[2] = 0x70 | (tail[0] & 0x0F), 0x80 | (tail[2] & 0x3F)
        return created.to_bytes(6, "big") + bytes(tail)

    def _time_ms(self) -> int:
        """Cluster time according to the members that know it; before the first entry, their wall clocks."""
        now, offset_ms = self.world.now, self.world.history.clock_offset_ms
        replicas = [node.replica for node in self.world.nodes.values() if node.up]
        times = [each.cluster_time_ms(now) for each in replicas if offset_ms is None or each._knows_time()]
        return max(times, default=int((offset_ms or CLUSTER_EPOCH_MS) + 1000 * now))

    def _attempt(self, asked: Asked, member: str, then: Callable[[], None]) -> None:
        world = self.world
        request_id = asked.id
        request = encode_request(request_id, asked.command)
        is_open = True
        asked.attempts += 1

        def again() -> None:
            nonlocal is_open
            if not is_open:
                return
            is_open = False
            if asked.ended is None and world.now - asked.began < RETRY_FOR_S and not self.stopped:
                others = [name for name in world.names if name != member]
                if not world.care.same_request_id:
                    asked.id = self.request_id()
                self._attempt(asked, world.random.choice(others or world.names), then)
            else:
                then()

        def end() -> None:
            nonlocal is_open
            if is_open:
                is_open = False
                then()

        def answered(value: object) -> None:
            if request_id != asked.id:
                return
            if isinstance(value, RaftosError):
                asked.refused += isinstance(value, NoQuorum)
                gives_up = self.hasty and asked.attempts == asked.refused and world.random.random() < 0.5
                world.after(0.05, end if gives_up else again)
                return
            assert isinstance(value, list)
            world.history.answered(asked, world.now, decode_result(value[0]))
            end()

        world.after(ATTEMPT_S, again)
        patience_s = ATTEMPT_S * (world.random.choice((0.05, 0.3, 1.0)) if self.hasty else 1.0)
        call(
            world,
            member,
            lambda token: world.nodes[member].replica.propose(
                world.now, token, [request], world.now + patience_s
            ),
            answered,
        )


def confirm(world: World, member: str, answered: Callable[[object], None]) -> None:
    """Request a read barrier. `answered` gets its index or an error, unless the request is lost."""
    node = world.nodes[member]
    call(
        world,
        member,
        lambda token: node.replica.read_barrier(world.now, token, world.now + ATTEMPT_S),
        answered,
    )


def call(
    world: World, member: str, request: Callable[[object], None], answered: Callable[[object], None]
) -> None:
    """Deliver a request to a member after a short delay, unless the member restarts first."""
    node, token = world.nodes[member], object()
    world.turns.calls[token] = answered

    def deliver() -> None:
        request(token)
        node.kick()

    incarnation = node.incarnation
    world.after(world.random.expovariate(1 / 0.001), lambda: node.on(incarnation, deliver))
