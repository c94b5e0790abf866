"""Pipelines: what an output folder records about each item of the jobs with one owner and name.

A run begins, lists its inputs, compares them with the records, and claims its items. Then it is submitted.
The digest of its settings covers the values of its variables, so no query returns such a digest.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import Annotated, ClassVar, Literal

import msgspec

from raftos.levels import RESULTS_SINCE
from raftos.state.command import MAX_ROWS, Answers, Command, Query, described
from raftos.state.domains.files.spec import Path, check_path
from raftos.state.domains.tasks.spec import MAX_PIPELINE_NAME_BYTES, Id, check_argument_size, check_id
from raftos.state.limits import check_count, check_name, check_number, check_text

MAX_DIGEST_BYTES = 64

_ADDED_VARIABLE = re.compile(
    "RAFTOS_(AUTO_CHECKPOINT|CHECKPOINT_INTERVAL_S|GIT_COMMIT|(FLOW|JOB|TRIGGER)_.*)|TRACEPARENT"
)
"""The variables that raftos adds to a job, which are no part of its recipe."""


def digest_of(*values: object) -> str:
    return hashlib.sha256(msgspec.json.encode(values, order="sorted")).hexdigest()[:32]


def input_digest(local: str | None, versions: Mapping[str, str], position: tuple[int, int] | None) -> str:
    """Return the digest of an item's local files, stored files and position; empty if it has none."""
    own = (local, versions, position)
    return digest_of(*own) if any(own) else ""


def variables_digest(env: Mapping[str, object]) -> str:
    """Return the digest of the variables that a user has given a job."""
    return digest_of({name: str(env[name]) for name in env if not _ADDED_VARIABLE.fullmatch(name)})


class SharedRecipe(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Digests of what all items of a run get. They are separate, so that a rerun can name its cause."""

    script: Annotated[str, described("Of the script, with the libraries that it lists.")] = ""
    libraries: Annotated[str, described("Of the project's other files and its libraries.")] = ""
    settings: Annotated[str, described("Of the command, variables, secrets, image and shared inputs.")] = ""

    def validate(self) -> None:
        for digest in msgspec.structs.astuple(self):
            check_text("digest", digest, MAX_DIGEST_BYTES)


class Pipeline(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The jobs that share their records: those of one owner, with one name and one output folder."""

    path: Path
    name: Annotated[str, described("The name of the job or the trigger.", examples=["thumb.sh"])]
    principal: Annotated[str, described("The owner: the caller, or its team.", examples=["cluster"])]
    project: Annotated[str, described("Where the script is from; empty for a trigger or a flow.")] = ""

    def validate(self) -> None:
        check_path(self.path)
        check_name("name of the job", self.name, MAX_PIPELINE_NAME_BYTES)
        check_name("principal", self.principal, MAX_PIPELINE_NAME_BYTES)
        check_text("name of the project", self.project, MAX_PIPELINE_NAME_BYTES)


PipelineField = Annotated[Pipeline, described("The pipeline.")]
RecipeField = Annotated[SharedRecipe, described("Today's recipe.")]


class BeginRun(Command, frozen=True, tag="tasks.begin_run"):
    """Give a run its place among the runs of its folder, before it lists its inputs.

    If another project has the pipeline, the run gets a name of its own, or `conflict` if it is `exclusive`.
    """

    since: ClassVar[int] = RESULTS_SINCE

    pipeline: PipelineField
    recipe: RecipeField = SharedRecipe()
    skips: Annotated[bool, described("It will leave out the items that are up to date.")] = False
    exclusive: Annotated[bool, described("It is an update.")] = False

    def validate(self) -> None:
        self.pipeline.validate()
        self.recipe.validate()


class BegunRun(msgspec.Struct, frozen=True):
    """`name` is the pipeline's. The run may skip items only if it `has_records`."""

    as_of: int
    name: str
    has_records: bool


class ItemClaim(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    item: str
    action: Annotated[
        Literal["run", "keep", "unlist"],
        described("Compute it, keep the result of `task`, or note that it is no longer an input."),
    ] = "run"
    input: Annotated[str, described("The digest of the item's own inputs.")] = ""
    version: Annotated[int, described("The version of the stored file that is the item, if any.")] = 0
    content: Annotated[int, described("The id of that version's content.")] = 0
    task: Annotated[str, described("For `keep`: the task whose result is up to date.")] = ""


class ClaimItems(Command, frozen=True, tag="tasks.claim_items"):
    """Record what a run has decided about these items. It creates the folder.

    Rejected with `conflict` if another run has overtaken this one, which must then begin again.
    """

    since: ClassVar[int] = RESULTS_SINCE

    pipeline: PipelineField
    as_of: Annotated[int, described("From `tasks.begin_run`.", examples=[1])]
    recipe: RecipeField
    items: Annotated[
        tuple[ItemClaim, ...], described("The items.", maxItems=MAX_ROWS, examples=[[{"item": "a"}]])
    ]

    def validate(self) -> None:
        self.pipeline.validate()
        self.recipe.validate()
        check_number("as_of", self.as_of, 1)
        check_count("items", len(self.items), 1, MAX_ROWS)
        for each in self.items:
            check_argument_size(each.item)
            check_text("digest", each.input, MAX_DIGEST_BYTES)
            check_number("version", each.version, 0)
            check_number("content", each.content, 0)
            if each.action == "keep":
                check_id(each.task)


class Claimed(msgspec.Struct, frozen=True):
    count: int


class ListRecords(Query, frozen=True, tag="tasks.records"):
    """Compare a pipeline's records with today's recipe. Fails with `conflict` if it is another project's."""

    min_level: ClassVar[int] = RESULTS_SINCE

    pipeline: PipelineField
    recipe: RecipeField = SharedRecipe()
    items: Annotated[tuple[str, ...], described("Only these items.", maxItems=MAX_ROWS)] = ()
    after: Annotated[str | None, described("The last item of the previous page.")] = None

    def validate(self) -> None:
        self.pipeline.validate()
        self.recipe.validate()
        check_count("items", len(self.items), 0, MAX_ROWS)
        for item in (*self.items, self.after or ""):
            check_argument_size(item)


Change = Literal["", "unknown", "settings", "libraries", "script"]
Outputs = Literal["whole", "edited", "leftover", "lost"]


class ItemRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    item: str
    task: Annotated[str, described("The task that has stored its result; empty if none has.")] = ""
    input: Annotated[str, described("The digest of the inputs of that result.")] = ""
    change: Annotated[Change, described("The first other part of its recipe that differs from today's.")] = ""
    outputs: Annotated[Outputs, described("`leftover`: the folder also has outputs of another recipe.")] = (
        "whole"
    )
    failed_input: Annotated[
        str | None, described("If its last run had today's recipe and failed: the digest of its inputs.")
    ] = None
    is_contested: Annotated[bool, described("An unfinished or failed run could replace its result.")] = False
    is_unlisted: Annotated[bool, described("It was no input of the last update.")] = False


class ItemRecords(msgspec.Struct, frozen=True):
    """`files` counts the files in the folder, and `recorded_files` those that these records name."""

    items: list[ItemRecord]
    more: bool = False
    files: int = 0
    recorded_files: int = 0


class ListUnrecorded(Query, frozen=True, tag="tasks.unrecorded_results"):
    """List the results in a pipeline's folder of which it has no record."""

    min_level: ClassVar[int] = RESULTS_SINCE

    pipeline: PipelineField
    after: Annotated[str, described("The cursor of the previous page.")] = ""

    def validate(self) -> None:
        self.pipeline.validate()


class Unrecorded(msgspec.Struct, frozen=True):
    """Names in the folder, and the cursor of the next page, if there is one."""

    items: list[str]
    cursor: str | None


class FindWriters(Query, frozen=True, tag="tasks.writers"):
    """Get the task that has stored each of these files; null for a missing file."""

    min_level: ClassVar[int] = RESULTS_SINCE

    path: Path
    names: Annotated[
        tuple[str, ...], described("Paths below the folder.", maxItems=MAX_ROWS, examples=[["a.txt"]])
    ]

    def validate(self) -> None:
        check_path(self.path)
        check_count("names", len(self.names), 1, MAX_ROWS)
        for name in self.names:
            check_path(f"/{name}")


class ResultWriter(msgspec.Struct, frozen=True, omit_defaults=True):
    """All fields are empty if no task has stored the file. A result of 0.12.0 has only `task`."""

    task: str = ""
    name: str = ""
    owner: str = ""
    script_sha256: str = ""
    is_update: bool = False
    heirs: Annotated[
        tuple[str, ...], described("The principals that have inherited the result with its trigger.")
    ] = ()


class ResultWriters(msgspec.Struct, frozen=True):
    items: list[ResultWriter | None]


class CompareVariables(Query, frozen=True, tag="tasks.compare_variables"):
    """Test whether a job of the caller or of its team had these variables."""

    min_level: ClassVar[int] = RESULTS_SINCE

    id: Id
    digest: Annotated[str, described("The digest of the variables.")] = ""

    def validate(self) -> None:
        check_id(self.id)
        check_text("digest", self.digest, MAX_DIGEST_BYTES)


class ComparedVariables(msgspec.Struct, frozen=True):
    is_equal: bool


PIPELINE_ANSWERS: Answers = {
    BeginRun: BegunRun,
    ClaimItems: Claimed,
    ListRecords: ItemRecords,
    ListUnrecorded: Unrecorded,
    FindWriters: ResultWriters,
    CompareVariables: ComparedVariables,
}
