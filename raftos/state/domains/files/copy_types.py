"""Types for copying many files with one command."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from raftos.levels import COPY_MANY_SINCE
from raftos.state.command import Answers, Command, described
from raftos.state.domains.files.bundle_types import MAX_BUNDLED
from raftos.state.domains.files.spec import Author, Path, check_file
from raftos.state.limits import check_count


class CopyItem(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A file, and the path of its copy."""

    path: Path
    to: Annotated[str, described("The path of the copy.", examples=["/docs/b.txt"])]


class CopyMany(Command, frozen=True, tag="files.copy_many"):
    """Copy files in order, each as by `files.copy`. It may stop early: send the rest again.

    It stops before a file that cannot be copied. If that is the first, it is rejected as `files.copy` is.
    """

    since: ClassVar[int] = COPY_MANY_SINCE

    items: Annotated[tuple[CopyItem, ...], described("The files.", minItems=1, maxItems=MAX_BUNDLED)]
    author: Author = ""

    def validate(self) -> None:
        check_count("files", len(self.items), 1, MAX_BUNDLED)
        for item in self.items:
            check_file(item.path)
            check_file(item.to, "new path")


class CopiedMany(msgspec.Struct, frozen=True):
    """The number of files that were copied, from the first on."""

    count: int


ANSWERS: Answers = {CopyMany: CopiedMany}
