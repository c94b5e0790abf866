"""The audit log: administrative actions, their origin and their outcome.

Entries are numbered without gaps, and each has a SHA-256 over itself and the previous entry's hash. `check`
recomputes this chain, and so detects a removed or modified entry. Entries are retained for 90 days, up to 100
000 of them; the oldest are deleted first.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.levels import ACCESS_SINCE
from raftos.state.command import MAX_ROWS, Command, Query, described
from raftos.state.limits import check_count, check_number, check_text

ENTRIES = "audit.entries"
MAX_ENTRIES = 100_000
KEPT_MS = 90 * 24 * 3600 * 1000
MAX_TEXT_BYTES = 256
MAX_NOTED = 100


class Noted(msgspec.Struct, frozen=True, array_like=True):
    """An audit entry to append. It contains no secrets."""

    who: str
    address: str
    action: str
    subject: str
    result: str


class Note(Command, frozen=True, tag="audit.note"):
    """Append entries to the audit log, in order."""

    since: ClassVar[int] = ACCESS_SINCE
    internal: ClassVar[bool] = True

    entries: Annotated[tuple[Noted, ...], described("The entries to add.")]

    def validate(self) -> None:
        check_count("entries", len(self.entries), 1, MAX_NOTED)
        for entry in self.entries:
            for what in entry.__struct_fields__:
                check_text(what, getattr(entry, what), MAX_TEXT_BYTES)


class Trim(Command, frozen=True, tag="audit.trim"):
    """Delete the oldest audit entries, up to a given entry number."""

    since: ClassVar[int] = ACCESS_SINCE
    internal: ClassVar[bool] = True

    upto: Annotated[int, described("The number of the last entry to delete.", minimum=1)]

    def validate(self) -> None:
        check_number("upto", self.upto, 1)


class List(Query, frozen=True, tag="audit.list"):
    """List audit entries, oldest first, a page at a time."""

    after: Annotated[int, described("Only entries with a greater number.", minimum=0)] = 0
    since_ms: Annotated[int, described("Only entries from this time on (Unix, ms).", minimum=0)] = 0
    limit: Annotated[int, described("The maximum number of results.", minimum=1, maximum=MAX_ROWS)] = 100

    def validate(self) -> None:
        check_number("after", self.after, 0)
        check_number("since_ms", self.since_ms, 0)
        check_number("limit", self.limit, 1, MAX_ROWS)


class Entry(msgspec.Struct, frozen=True, rename={"address": "from"}):
    """An audit entry.

    It records a login, an action that requires the `operator` role or higher, or a count of rejected
    requests or repeated failures. `at_ms` is Unix time.
    """

    number: int
    at_ms: int
    who: str
    address: str
    action: str
    subject: str
    result: str


class Entries(msgspec.Struct, frozen=True):
    items: list[Entry]


class Added(msgspec.Struct, frozen=True):
    """The number of the last audit entry that was appended."""

    number: int


class Trimmed(msgspec.Struct, frozen=True):
    """How many entries were deleted."""

    trimmed: int
