"""Combine the replies of several tasks or services into one answer. No I/O.

tally = Tally(FanOut(need="most", merge="sum"), total=3)
tally.add(Reply(0, "a", 20))    # False: undecided
tally.add(Reply(2, "c", 22))    # True
tally.answer()                  # 42
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from raftos.errors import InvalidInput, RaftosError

Need = Literal["all", "most"] | int
Merge = Literal["list", "object", "sum"]
SHOWN_FAILURES = 10


@dataclass(frozen=True)
class Reply:
    """A JSON value, or the `error` that prevented it. Values are merged in the order of `index`."""

    index: int
    name: str
    value: Any = None
    error: str | None = None


@dataclass(frozen=True)
class FanOut:
    """`need` successful replies are required: by default all, or most with `agree`.

    With `agree` they must be equal and a majority, and their value is the answer. Otherwise `merge` gives a
    `list` (the default), an `object` by name, or the `sum` of numbers, lists or objects of numbers.
    """

    need: Need | None = None
    agree: bool = False
    merge: Merge | None = None

    def required(self, total: int) -> int:
        """Return the number of replies that decide. Raises InvalidInput."""
        if self.merge not in {None, "list", "object", "sum"}:
            raise InvalidInput(f"merge is {self.merge!r}; use list, object or sum")
        if self.agree and self.merge:
            raise InvalidInput("agree and merge are mutually exclusive: equal results give one value")
        majority = total // 2 + 1
        named: dict[object, int] = {None: majority if self.agree else total, "all": total, "most": majority}
        count = named.get(self.need, self.need)
        least = majority if self.agree else 1
        if not isinstance(count, int) or not least <= count <= total:
            raise InvalidInput(f"need is {self.need!r}; use all, most or a number from {least} to {total}")
        return count


class Tally:
    """Counts replies until the answer is known or impossible."""

    def __init__(self, rule: FanOut, total: int) -> None:
        self._rule = rule
        self._total = total
        self._required = rule.required(total)
        self._outstanding = total
        self._groups: dict[Hashable, list[Reply]] = {}
        self.accepted: list[Reply] = []
        """The replies that make up the answer."""
        self.failures: list[Reply] = []

    def add(self, reply: Reply) -> bool:
        """Count a reply, and return whether the outcome is decided."""
        self._outstanding -= 1
        if reply.error is None:
            group = self._groups.setdefault(_comparable(reply.value) if self._rule.agree else None, [])
            group.append(reply)
            self.accepted = max(self.accepted, group, key=len)
        else:
            self.failures.append(reply)
        return not 0 < self._required - len(self.accepted) <= self._outstanding

    def answer(self) -> Any:
        """Merge the accepted replies into one value.

        Raises RaftosError if too few replies succeeded or agree, or if they cannot be merged.
        """
        replies = sorted(self.accepted, key=lambda reply: reply.index)
        if len(replies) < self._required:
            kind = "equal results" if self._rule.agree else "results"
            causes = "".join(f"; {each.name}: {each.error}" for each in self.failures[:SHOWN_FAILURES])
            raise RaftosError(f"needed {self._required} {kind} of {self._total}, got {len(replies)}{causes}")
        if self._rule.agree:
            return replies[0].value
        if self._rule.merge == "sum":
            return _sum([(reply.name, reply.value) for reply in replies])
        if self._rule.merge == "object":
            merged = {reply.name: reply.value for reply in replies}
            if len(merged) < len(replies):
                raise RaftosError("two results have the same name; merge them as a list")
            return merged
        return [reply.value for reply in replies]


def _comparable(value: Any) -> Hashable:
    """Return a key that is equal for equal JSON values.

    Key order does not matter, 1 equals 1.0, and true does not.
    """
    if isinstance(value, dict):
        return frozenset((key, _comparable(inner)) for key, inner in value.items())
    if isinstance(value, list):
        return tuple(map(_comparable, value))
    return (bool, value) if isinstance(value, bool) else value


def _shape(value: Any) -> str | None:
    """Describe a value's type for a message; None if it cannot be summed."""
    if isinstance(value, list):
        return f"a list of {len(value)}"
    return {int: "a number", float: "a number", dict: "an object"}.get(type(value))


def _sum(named: Sequence[tuple[str, Any]]) -> Any:
    """Add up named numbers, or lists or objects of numbers, element by element. Raises RaftosError."""
    _, first = named[0]
    expected = _shape(first) or "a number"
    for name, value in named:
        if _shape(value) != expected:
            raise RaftosError(f"cannot sum the result of {name}: expected {expected}, got {value!r:.60}")
    if isinstance(first, list):
        return [_sum([(name, value[at]) for name, value in named]) for at in range(len(first))]
    if isinstance(first, dict):
        by_key: dict[str, list[tuple[str, Any]]] = {}
        for name, value in named:
            for key, inner in value.items():
                by_key.setdefault(key, []).append((name, inner))
        return {key: _sum(each) for key, each in by_key.items()}
    values = [value for _, value in named]
    try:
        return sum(values) if all(isinstance(each, int) for each in values) else math.fsum(values)
    except OverflowError:
        raise RaftosError("the sum of the results is too large for a floating-point number") from None
