"""Listing deleted files, and restoring a folder as of a time.

`files.plan_restore` finds the versions, and `files.restore_many` writes each as the next version of its path.
A restore therefore copies no contents and deletes nothing, and it can stop anywhere and start again.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.levels import MOVE_HISTORY_SINCE, RESTORE_AT_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Query, described
from raftos.state.domains.files.conditions import check_expected, condition_level
from raftos.state.domains.files.spec import Author, Path, ReadableField, check_file, check_path
from raftos.state.limits import check_count, check_number

MAX_RESTORED = 40
"""The maximum number of items in one `files.restore_many`."""
UNDO_MS = 24 * 3_600_000
"""A version that a restore replaces is retained at least this long, so that the restore can be undone."""

_After = Annotated[str, described("The `next` of the previous page.")]
_Limit = Annotated[int, described("The maximum number of paths to examine.", minimum=1, maximum=MAX_ROWS)]


class RestoreItem(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A retained version or a deleted folder, and its destination."""

    path: Path
    to: Annotated[str, described("The destination.", examples=["/docs/a.txt"])]
    deletion: Annotated[int, described("The id of the deletion; 0 for a file that exists.")]
    subject: Annotated[int, described("The id of the file or folder.", minimum=1)]
    version: Annotated[int, described("The version; 0 for a folder.", minimum=0)]
    expect_version: Annotated[
        int | str, described("The destination's version number or id; 0 if it is new.")
    ] = 0


class RestoreMany(Command, frozen=True, tag="files.restore_many"):
    """Restore items that `files.plan_restore` or `files.deleted` returned. Each succeeds or fails alone.

    If the response has fewer outcomes than there are items, send the remaining items again.
    """

    since: ClassVar[int] = RESTORE_AT_SINCE

    items: Annotated[tuple[RestoreItem, ...], described("The items.", minItems=1, maxItems=MAX_RESTORED)]
    author: Author = ""
    readable: ReadableField = msgspec.UNSET

    def value_level(self) -> int:
        return condition_level(*(item.expect_version for item in self.items))

    def validate(self) -> None:
        check_count("items", len(self.items), 1, MAX_RESTORED)
        for item in self.items:
            check_file(item.path)
            check_file(item.to, "new path")
            check_number("deletion", abs(item.deletion), 0)
            check_number("subject", item.subject, 1)
            check_number("version", item.version, 0)
            check_expected(item.expect_version)


RestoreOutcome = Literal["ok", "not_retained", "changed", "blocked", "over_quota", "too_long"]


class RestoreOutcomes(msgspec.Struct, frozen=True):
    """An outcome for each of the first items, and the time of the new versions."""

    outcomes: list[RestoreOutcome]
    time_ms: int


class ListDeleted(Query, frozen=True, tag="files.deleted"):
    """List the restorable deleted files at or under a path, which need not exist, by path.

    A path's latest deletion comes first. A file is omitted if a later one at its path continues its history.
    Continue until `next` is null, even after an empty page.
    """

    min_level: ClassVar[int] = RESTORE_AT_SINCE

    path: Path = "/"
    after: _After = ""
    limit: _Limit = MAX_ROWS

    def validate(self) -> None:
        check_path(self.path)
        check_number("limit", self.limit, 1, MAX_ROWS)


class DeletedFile(msgspec.Struct, frozen=True):
    """The newest retained version of a deleted file. `deletion` and `subject` identify it in a restore."""

    path: str
    size_bytes: int
    version: int
    deleted_ms: int
    expires_ms: int
    deletion: int
    subject: int


class DeletedFiles(msgspec.Struct, frozen=True):
    """A page; `next` is the cursor of the next page, if any."""

    items: list[DeletedFile]
    next: str | None = None


class PlanRestore(Query, frozen=True, tag="files.plan_restore"):
    """List the files at or under a path that were deleted or overwritten at or after a time.

    With `to`, list all files of that time that the destination lacks. Continue until `next` is null, even
    after an empty page. Fails with `not_found` if the path has neither current nor deleted files.
    """

    min_level: ClassVar[int] = RESTORE_AT_SINCE

    path: Path
    at_ms: Annotated[int, described("The time, in milliseconds since 1970.", minimum=0)]
    to: Annotated[str | None, described("The destination; defaults to the same path.")] = None
    after: _After = ""
    limit: _Limit = MAX_ROWS

    def validate(self) -> None:
        check_path(self.path)
        check_number("at_ms", self.at_ms, 0)
        check_number("limit", self.limit, 1, MAX_ROWS)
        if self.to is not None:
            check_path(self.to, "new path")


class PlanMoved(PlanRestore, frozen=True, tag="files.plan_moved"):
    """Like `files.plan_restore`, but each file gets the path that it had at the time.

    It finds the files that were at or under `path` then, and are now at or under `place` or were deleted
    there. `files.moves` shows which places to search.
    """

    min_level: ClassVar[int] = MOVE_HISTORY_SINCE

    place: Annotated[str | None, described("Where to search; defaults to `path`.")] = None

    def validate(self) -> None:
        PlanRestore.validate(self)
        if self.place is not None:
            check_path(self.place, "place")


class RestorePlan(msgspec.Struct, frozen=True):
    """A page of items, and the destinations that cannot be restored.

    `keep_ms` is the shortest retention of the path and of the page's folders. `version_ids` has the
    `version_id` of each destination that exists. Send it as the item's `expect_version`, because a number can
    also match a later file.
    """

    items: list[RestoreItem]
    skipped: dict[str, RestoreOutcome]
    keep_ms: int
    next: str | None = None
    version_ids: dict[str, str] = {}


class ListMoves(Query, frozen=True, tag="files.moves"):
    """List the moves since a time whose source or destination is at, under or above a path, oldest first.

    Continue until `next` is null, even after an empty page.
    """

    min_level: ClassVar[int] = MOVE_HISTORY_SINCE

    path: Path
    at_ms: Annotated[int, described("The time, in milliseconds since 1970.", minimum=0)]
    after: Annotated[int, described("The `next` of the previous page.", minimum=0)] = 0
    limit: _Limit = MAX_ROWS

    def validate(self) -> None:
        check_path(self.path)
        check_number("at_ms", self.at_ms, 0)
        check_number("after", self.after, 0)
        check_number("limit", self.limit, 1, MAX_ROWS)


class PastMove(msgspec.Struct, frozen=True):
    """A move of a file or folder. A path that the caller may not see is null."""

    path: str | None
    to: str | None
    moved_ms: int


class PastMoves(msgspec.Struct, frozen=True):
    """A page. `is_complete` is false if the history of moves does not reach back to the time."""

    items: list[PastMove]
    is_complete: bool
    next: int | None = None


ANSWERS: Answers = {
    RestoreMany: RestoreOutcomes,
    ListDeleted: DeletedFiles,
    PlanRestore: RestorePlan,
    PlanMoved: RestorePlan,
    ListMoves: PastMoves,
}
