"""Prints a whole listing, line by line if the output format allows that."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from raftos_cli.common.base import Invocation

Item = TypeVar("Item")


def print_items(
    run: Invocation,
    items: Iterable[Item],
    print_table: Callable[[Sequence[Item]], None],
    *,
    name: Callable[[Item], str] | None = None,
    is_bare: bool = False,
) -> int:
    """Print all items, and return their number.

    `name` replaces the field that `-o name` would choose. With `is_bare`, the JSON document is a list.
    """
    if run.format in {"table", "json"}:
        listed = list(items)
        run.output.data(listed if is_bare else {"items": listed}, lambda: print_table(listed))
        return len(listed)
    count = 0
    for item in items:
        run.output.line(name(item) if name and run.format == "name" else item, str)
        count += 1
    return count
