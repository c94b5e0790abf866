"""A linearizability checker: finds a sequential order that explains a history of overlapping calls.

The algorithm is Lowe's just-in-time linearization ("Testing for linearizability", 2017), a variant of Wing
and Gong's search. It sweeps over the events in time order and maintains a set of **configurations**. A
configuration is one possible past: a bitset of the pending calls that have taken effect, and the resulting
state.

    a call is invoked      it becomes pending in every configuration
    a call returns         each configuration applies pending calls, in every order, until this one
                           has taken effect; configurations in which it cannot are dropped

If no configuration remains, the history is not linearizable, and the call that just returned is blamed. A
call of unknown outcome stays pending forever, and takes effect only if that helps another call to return.
Three reductions shrink the search without changing the verdict:

* Equal configurations are merged.
* If two configurations differ only in which unknown calls took effect, the one with a subset dominates.
* Unknown calls that are `alike` (the same effect, never observed) are interchangeable, so only the earliest
  is tried.

Unknown calls make the search expensive. It therefore runs first with tight bounds on unknown calls and
configurations, then with looser ones, and finally unbounded. Any order found is valid, but only the unbounded
search can prove that none exists. A search is abandoned after `limit` configurations; the verdict is then
`undecided`, which does not count as accepted.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Generic, TypeVar

from tests.history.operations import NEVER

State = TypeVar("State", bound=Hashable)
Item = TypeVar("Item")

LIMIT = 2_000_000
"""The maximum number of configurations per search, which takes some tens of seconds."""
MAX_ORDERS = 16
"""How many configurations are compared to report the longest order. Any of them would be valid."""


SEARCHES = ((0, 30), (1, 300), (math.inf, math.inf))
"""For each search: (extra unknown calls allowed per return, configurations kept). The last is unbounded."""


class _LimitReachedError(Exception):
    """The search reached its limit of configurations."""


@dataclass(frozen=True, eq=False)
class Call(Generic[Item]):
    """One call in a history. `returned` is NEVER if the outcome is unknown."""

    item: Item
    invoked: float
    returned: float
    alike: Hashable | None = None
    """A key shared by interchangeable calls of unknown outcome; None if the call is unique."""


@dataclass(frozen=True, eq=False)
class Step(Generic[Item]):
    """A node in a linked list of linearized calls: the latest call, and the steps before it."""

    before: Step[Item] | None
    call: Call[Item]

    def order(self) -> list[Call[Item]]:
        steps: list[Call[Item]] = []
        step: Step[Item] | None = self
        while step is not None:
            steps.append(step.call)
            step = step.before
        return steps[::-1]


@dataclass(frozen=True)
class Verdict(Generic[Item, State]):
    """The checker's result. `blamed` is the call whose return no order explains, or None.

    `order` is a valid order of the whole history, or of the part before the blamed call returned. `states`
    are the object's possible states at that point.
    """

    order: list[Call[Item]]
    blamed: Call[Item] | None = None
    states: frozenset[State] = frozenset()
    undecided: bool = False
    """Whether the search was abandoned, so that a valid order may still exist."""

    @property
    def accepted(self) -> bool:
        return self.blamed is None and not self.undecided


Apply = Callable[[State, Item], State | None]
"""The sequential model: returns the state after a call, or None if its response is impossible."""
_Configurations = dict[tuple[int, State], Step[Item] | None]


def linearize(
    calls: Sequence[Call[Item]], initial: State, apply: Apply[State, Item], limit: int = LIMIT
) -> Verdict[Item, State]:
    """Check a history for linearizability, in up to three searches of `limit` configurations each."""
    verdict: Verdict[Item, State] = Verdict([])
    for more, width in SEARCHES:
        try:
            verdict = _Search(apply, limit, more, width).run(calls, initial)
        except _LimitReachedError:
            verdict = replace(verdict, undecided=True)
        else:
            if verdict.accepted:
                return verdict
    return verdict


class _Search(Generic[Item, State]):
    def __init__(self, apply: Apply[State, Item], limit: int, more: float, width: float) -> None:
        self._apply = apply
        self._left = limit
        self._more = more
        self._width = width
        self._pending: dict[Call[Item], int] = {}
        """The bit of each pending call, in invocation order."""
        self._free_bits: list[int] = []
        self._unknown_bits = 0

    def run(self, calls: Sequence[Call[Item]], initial: State) -> Verdict[Item, State]:
        current: _Configurations[State, Item] = {(0, initial): None}
        for call, returns in _events(calls):
            if not returns:
                self._begin(call)
                continue
            reached = self._let_return(call, current)
            if not reached:
                order, states = _longest(current.values()), frozenset(state for _, state in current)
                return Verdict(order, call, states)
            current = reached
            self._free_bits.append(self._pending.pop(call))
        return Verdict(_longest(current.values()))

    def _begin(self, call: Call[Item]) -> None:
        # With n calls pending and no freed bit, exactly the lowest n bits are in use.
        bit = self._free_bits.pop() if self._free_bits else 1 << len(self._pending)
        self._pending[call] = bit
        if call.returned == NEVER:
            self._unknown_bits |= bit

    def _let_return(
        self, call: Call[Item], current: _Configurations[State, Item]
    ) -> _Configurations[State, Item]:
        """Return the reachable configurations in which `call` has taken effect, with its bit cleared."""
        bit = self._pending[call]
        reached: _Configurations[State, Item] = {}
        seen: dict[tuple[int, State], list[int]] = {}
        # Explore configurations that use fewer unknown calls first.
        waiting = deque((done, state, step, 0) for (done, state), step in current.items())
        max_cost = math.inf
        while waiting and len(reached) < self._width:
            done, state, step, cost = waiting.popleft()
            if cost > max_cost:
                break
            if self._is_dominated(done, state, seen):
                continue
            if done & bit:
                reached[done & ~bit, state] = step
                max_cost = min(max_cost, cost + self._more)
                continue
            for call_bit, after, following in self._next_steps(done, state, step):
                if call_bit & self._unknown_bits:
                    waiting.append((done | call_bit, after, following, cost + 1))
                else:
                    waiting.appendleft((done | call_bit, after, following, cost))
        return reached

    def _is_dominated(self, done: int, state: State, seen: dict[tuple[int, State], list[int]]) -> bool:
        """Whether a configuration seen earlier dominates this one. If not, record this one as seen."""
        self._left -= 1
        if self._left < 0:
            raise _LimitReachedError
        unknown = done & self._unknown_bits
        others = seen.setdefault((done ^ unknown, state), [])
        if any(other & unknown == other for other in others):
            return True
        others.append(unknown)
        return False

    def _next_steps(
        self, done: int, state: State, step: Step[Item] | None
    ) -> list[tuple[int, State, Step[Item]]]:
        tried: set[Hashable] = set()
        found = []
        for call, bit in self._pending.items():
            if done & bit or (call.alike is not None and call.alike in tried):
                continue
            tried.add(call.alike)
            after = self._apply(state, call.item)
            if after is not None:
                found.append((bit, after, Step(step, call)))
        return found


def _events(calls: Sequence[Call[Item]]) -> list[tuple[Call[Item], bool]]:
    """Return all invocations and returns in time order. Calls with equal times count as overlapping."""
    events = [(call.invoked, 0, number) for number, call in enumerate(calls)]
    events += [(call.returned, 1, number) for number, call in enumerate(calls) if call.returned != NEVER]
    return [(calls[number], returns == 1) for _, returns, number in sorted(events)]


def _longest(steps: Iterable[Step[Item] | None]) -> list[Call[Item]]:
    return max((step.order() for step in islice(steps, MAX_ORDERS) if step is not None), key=len, default=[])
