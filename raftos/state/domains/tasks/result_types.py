"""The state of a pipeline's items, for those who can see its work but do not have its script."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.levels import RESULTS_SINCE
from raftos.state.command import Answers, Query, described
from raftos.state.domains.tasks.pipeline_types import PipelineField
from raftos.state.domains.tasks.spec import check_argument_size

MAX_LISTED_ITEMS = 50
"""Of one state on one page. A person reads them, and the counts cover the rest."""
MAX_LISTED_OUTPUTS = 5
"""Of one item. Its task has the others."""

ResultState = Literal["current", "failed", "outdated"]


class ListResults(Query, frozen=True, tag="tasks.results"):
    """Count a pipeline's items by state, a page at a time, and list some of each state.

    An item is compared with its stored input as that is now, and with the recipe of the latest run.
    A file counts from the first run that lists it, until it is deleted.
    """

    min_level: ClassVar[int] = RESULTS_SINCE

    pipeline: PipelineField
    after: Annotated[str | None, described("The `cursor` of the previous page.")] = None

    def validate(self) -> None:
        self.pipeline.validate()
        check_argument_size(self.after or "")


class ItemResult(msgspec.Struct, frozen=True, kw_only=True):
    item: str
    state: ResultState
    input: Annotated[str | None, described("The item's stored file, with `each_file`.")]
    outputs: Annotated[list[str], described("The first names of its stored result in the folder.")]
    output_count: int
    task: Annotated[str | None, described("The task that has failed, or else has stored the result.")]
    reason: Annotated[str | None, described("Why it has failed, until that task expires.")] = None


class ItemResults(msgspec.Struct, frozen=True):
    """`counts` has the number of this page's items in each state."""

    counts: dict[str, int]
    items: list[ItemResult]
    cursor: str | None = None


RESULT_ANSWERS: Answers = {ListResults: ItemResults}
