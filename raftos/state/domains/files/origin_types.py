"""What a job's stored result was made from."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.levels import RESULTS_SINCE
from raftos.state.command import Query, described
from raftos.state.domains.files.spec import Path, check_path
from raftos.state.limits import check_count, check_number

MAX_ORIGINS = 100
"""The versions of one request. Each has a command of up to 128 KiB."""

RunKind = Literal["job", "trigger", "flow"]


def input_of(item: str) -> str:
    """Return the stored path of an item of `each_file`."""
    return "/" + item.removeprefix("./")


class ResultOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """The run that has stored a result. It never has the value of a variable.

    `command`, `item`, `input` and `input_version` are null unless the caller may see the owner's tasks.
    """

    kind: RunKind
    name: Annotated[str, described("The job's or the trigger's name, or FLOW/STEP.")]
    owner: str
    task: Annotated[str, described("The task, which expires before its result.")]
    time_ms: Annotated[int, described("When the result was stored.")]
    script_sha256: Annotated[str | None, described("The script's hash; null for a plain command.")] = None
    commit: Annotated[str | None, described("The git commit of the job's project.")] = None
    command: Annotated[tuple[str, ...] | None, described("The script and its arguments.")] = None
    item: str | None = None
    input: Annotated[str | None, described("The stored file of the item, with `each_file`.")] = None
    input_version: int | None = None


class FindOrigins(Query, frozen=True, tag="files.origins"):
    """Get the origins of a file's versions. A version that no job has stored has null."""

    min_level: ClassVar[int] = RESULTS_SINCE

    path: Path
    versions: Annotated[
        tuple[int, ...], described("The version numbers.", maxItems=MAX_ORIGINS, examples=[[1]])
    ]

    def validate(self) -> None:
        check_path(self.path)
        check_count("versions", len(self.versions), 1, MAX_ORIGINS)
        for version in self.versions:
            check_number("version", version, 1)


class Origins(msgspec.Struct, frozen=True):
    items: list[ResultOrigin | None]
