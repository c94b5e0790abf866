"""Validates a task array, and splits it into requests."""

from __future__ import annotations

from collections.abc import Sequence

from raftos.errors import InvalidInput, LimitReached
from raftos.state.domains.tasks.spec import MAX_ARRAY, MAX_COUNT, MAX_ITEMS_BYTES, check_argument_size

Part = tuple[int | None, tuple[str, ...]]
"""The task count or the items of one request, when a large task array is submitted in several requests."""


def check_array(count: int | None, items: Sequence[str] | None, together: int | None) -> None:
    """Validate an array's size, group size and items. Raises InvalidInput, LimitReached."""
    if items is not None and not items:
        raise InvalidInput("there are no items, so no task was submitted")
    total = count if items is None else len(items)
    if together and (total or 1) % together:
        raise InvalidInput(f"the count must be a multiple of the group size, {together}")
    if (total or 1) > MAX_ARRAY:
        raise LimitReached(f"an array has at most {MAX_ARRAY} tasks; submit several arrays")
    for number, item in enumerate(items or (), 1):
        try:
            check_argument_size(item)
            item.encode()
        except UnicodeError:
            raise InvalidInput(f"item {number} is not valid UTF-8; nothing was submitted") from None
        except InvalidInput as error:
            raise type(error)(f"item {number}: {error.message}; nothing was submitted") from error


def split_array(count: int | None, items: Sequence[str] | None, together: int = 1) -> list[Part]:
    """Split a task array into parts that each fit one request.

    A group of `together` tasks, which must start together, is never split.
    """
    max_count = max(MAX_COUNT - MAX_COUNT % together, together)
    if items is None:
        if count is None:
            return [(None, ())]
        sizes = [max_count] * (count // max_count) + [count % max_count]
        return [(size, ()) for size in sizes if size] or [(count, ())]
    parts: list[Part] = []
    part: list[str] = []
    size_bytes = 0
    for at in range(0, len(items), together):
        group = items[at : at + together]
        group_bytes = sum(len(item.encode(errors="surrogatepass")) for item in group)
        if part and (len(part) == max_count or size_bytes + group_bytes > MAX_ITEMS_BYTES):
            parts.append((None, tuple(part)))
            part = []
            size_bytes = 0
        part += group
        size_bytes += group_bytes
    return [*parts, (None, tuple(part))]
