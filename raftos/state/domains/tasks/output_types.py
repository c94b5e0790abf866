"""The task that has stored a file in `Spec.output_to`. Below `RESULTS_SINCE`, a header names it."""

from __future__ import annotations

from collections.abc import Collection
from zlib import crc32

import msgspec

from raftos.state.domains.tasks.spec import NUMBER_BITS, name_of
from raftos.state.limits import shown

WRITER_HEADER = "task"
_SHOWN_ITEM_CHARACTERS = 100
"""Two items and a path must fit into a reason."""


class Writer(msgspec.Struct, frozen=True, array_like=True):
    """The task that has stored a file."""

    task: int
    item_checksum: int
    shown_item: str

    @classmethod
    def of(cls, task: int, item: str | None) -> Writer:
        text = item or ""
        return cls(task, crc32(text.encode()), text[-_SHOWN_ITEM_CHARACTERS:])

    def clash_text(self, later: Writer, path: str) -> str:
        return f"tasks {self} and {later} both wrote {shown(path)}; name each task's outputs after its item"

    def clashes_with(self, later: Writer, reused_jobs: Collection[str]) -> bool:
        """Whether both results must be kept. A rerun of an item replaces its result.

        A task without an item has no input of its own, so it is never rerun while its job is reused.
        """
        job = self.task >> NUMBER_BITS
        if job == later.task >> NUMBER_BITS:
            return self.task != later.task
        is_same_item = bool(self.shown_item) and self.item_checksum == later.item_checksum
        return str(job) in reused_jobs and not is_same_item

    def __str__(self) -> str:
        return f"{name_of(self.task)} ({self.shown_item})" if self.shown_item else name_of(self.task)


def writer_in(headers: dict[str, str]) -> Writer | None:
    """Return the task that has stored the file with these headers, if any."""
    try:
        return msgspec.json.decode(headers.get(WRITER_HEADER, ""), type=Writer)
    except msgspec.MsgspecError:  # It is missing, or a client has set it.
        return None
