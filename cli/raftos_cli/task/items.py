"""Read and validate the items of `task submit --each`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import IO

from raftos.common.textinput import decode, name_of, read_bytes, warn, wide_encoding
from raftos.errors import InvalidInput, TooLarge

MAX_LIST_BYTES = 256 << 20


def read_items(file: IO[bytes], *, null: bool) -> list[str]:
    """The non-blank lines of a file, or its NUL-separated items. Raises InvalidInput with the position."""
    from raftos.state.domains.tasks.spec import MAX_ARRAY, check_argument_size

    name = name_of(file)
    text = _decode(read_bytes(file, MAX_LIST_BYTES), name, null=null)
    separator, unit = ("\0", "item") if null else ("\n", "line")
    items: list[str] = []
    for found in re.finditer(f"[^{separator}]+", text):
        if not null and found[0].isspace():
            continue
        try:
            check_argument_size(found[0])
        except InvalidInput as error:
            number = text.count(separator, 0, found.start()) + 1
            raise type(error)(f"{name}, {unit} {number}: {error.message}; nothing was submitted") from error
        items.append(found[0])
        if len(items) > MAX_ARRAY:
            raise TooLarge(f"{name} has more than {MAX_ARRAY:,} items; split it into several arrays")
    if not null and (padded := sum(item[-1].isspace() for item in items)):
        warn(f"{name}: {padded:,} of {len(items):,} lines end with white space, which is part of the item")
    return items


def _decode(content: bytes, name: str, *, null: bool) -> str:
    """Decode a list of items as text. Raises InvalidInput."""
    if null:
        try:
            return content.decode("utf-8-sig")  # Line ends are part of these items.
        except UnicodeDecodeError as error:
            number = error.object.count(b"\0", 0, error.start) + 1
            raise InvalidInput(f"{name}, item {number}: not valid UTF-8") from None
    if b"\0" in content and not wide_encoding(content):
        raise InvalidInput(
            f"{name} contains NUL bytes; add --null if they separate items, or convert UTF-16 to UTF-8"
        )
    return decode(content, name)


def placeholder_warnings(words: Sequence[str], replace: str) -> Iterator[str]:
    """Yield warnings for a command that seems to expect --placeholders."""
    from raftos.client.tasks.template import DERIVED

    command = " ".join(words)
    if literal := [each for each in DERIVED if each != replace and each in command.replace("${#}", "")]:
        yield f"the command keeps {' and '.join(literal)} as literal text; add --placeholders to expand"
    elif replace not in command and "RAFTOS_TASK_ITEM" not in command:
        yield (
            f"the command has no {replace}, so the item is only in $RAFTOS_TASK_ITEM; "
            "add --placeholders to append it"
        )
