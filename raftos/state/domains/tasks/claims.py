"""Begins the runs of a pipeline, and records which items they will compute.

Say that an input changes, a slow run starts, and the input changes back. An update then finds the old result
up to date, and the slow run must not replace it. So a run claims its items before it is submitted, and an
update that keeps a result withdraws the earlier claims on it. `results.py` stores no withdrawn item.
"""

from __future__ import annotations

import sqlite3

from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.access import Origin, principals
from raftos.state.domains.files import tree_copy
from raftos.state.domains.files.apply import apply_mkdir
from raftos.state.domains.files.tree import find
from raftos.state.domains.files.types import Mkdir
from raftos.state.domains.tasks import pipeline_rows as rows
from raftos.state.domains.tasks.pipeline_rows import Claim, ItemRecipe, PipelineRow, Record
from raftos.state.domains.tasks.pipeline_types import (
    BeginRun,
    BegunRun,
    Claimed,
    ClaimItems,
    ItemClaim,
    Pipeline,
    SharedRecipe,
    digest_of,
)
from raftos.state.domains.tasks.spec import task_of
from raftos.state.limits import shown

MAX_CLAIMS = 8
"""Of one item. A run whose claim was dropped stores a result of an unknown recipe, which is only rerun."""
_ROWS_PER_CLAIM = 3
_MAX_PROJECT_CHARACTERS = 100
"""Keeps the name that a project's runs get within the limit for names."""


def row_of(db: sqlite3.Connection, pipeline: Pipeline) -> PipelineRow | None:
    owner = principals.number_of(db, pipeline.principal)
    return rows.find_pipeline(db, pipeline.path, owner, pipeline.name)


def _code_of(recipe: SharedRecipe) -> str:
    return digest_of(recipe.script, recipe.libraries)


def project_clash(row: PipelineRow, pipeline: Pipeline, recipe: SharedRecipe) -> Rejected | None:
    """Reject a run whose script has another project than the pipeline, and also other code."""
    known = row.stored.project
    if not (known and pipeline.project) or known == pipeline.project or row.stored.code == _code_of(recipe):
        return None
    return Rejected(
        "conflict",
        f"the results of {shown(pipeline.name)} in {shown(pipeline.path)} are from {shown(known)}, and this "
        f"is {shown(pipeline.project)}; give another --name or another folder",
    )


def apply_begin_run(db: sqlite3.Connection, command: BeginRun, context: Context) -> Result:
    pipeline = command.pipeline
    if rejected := tree_copy.check_folder(db, pipeline.path):
        return rejected
    name = pipeline.name
    row = row_of(db, pipeline)
    if row and (clash := project_clash(row, pipeline, command.recipe)):
        if command.exclusive:
            return clash
        name = f"{name} ({pipeline.project[-_MAX_PROJECT_CHARACTERS:]})"
        row = rows.find_pipeline(db, pipeline.path, principals.number_of(db, pipeline.principal), name)
    if row and command.skips:
        row.stored.skipped_as_of = context.revision
        rows.save_pipeline(db, row, context)
    return Ok(BegunRun(context.revision, name, has_records=row is not None))


def apply_claim_items(db: sqlite3.Connection, command: ClaimItems, context: Context) -> Result:
    pipeline = command.pipeline
    if rejected := tree_copy.check_folder(db, pipeline.path):
        return rejected
    if command.as_of >= context.revision or principals.role_of(db, Origin(pipeline.principal)) is None:
        return Rejected("invalid", "the run has not begun, or its owner does not exist")
    context.expect_rows(len(command.items) * _ROWS_PER_CLAIM)
    row = row_of(db, pipeline)
    if row and (clash := project_clash(row, pipeline, command.recipe)):  # It came after this run began.
        return clash
    records = _load_records(db, row, command, context)
    if row and any(_is_overtaken(row, command, each, records[each.item]) for each in command.items):
        return Rejected(
            "conflict", f"another run of {shown(pipeline.name)} is updating the folder; try again"
        )
    is_new = row is None
    row = row or _create(db, pipeline, context)
    if is_new or row.stored.project:
        row.stored.project = pipeline.project
    row.stored.code = _code_of(command.recipe)
    rows.save_pipeline(db, row, context)
    for each in command.items:
        record = records[each.item] or Record()
        _decide(record, command, each, context)
        rows.save_record(db, row.id, each.item, record, context)
    return Ok(Claimed(len(command.items)))


def _load_records(
    db: sqlite3.Connection, row: PipelineRow | None, command: ClaimItems, context: Context
) -> dict[str, Record | None]:
    records = {}
    size_rows = 0
    for each in command.items:
        record = records[each.item] = row and rows.load_record(db, row.id, each.item)
        size_rows += record.size_rows if record else 0
        context.expect_rows(size_rows)
    return records


def _create(db: sqlite3.Connection, pipeline: Pipeline, context: Context) -> PipelineRow:
    if find(db, pipeline.path).folder is None:
        apply_mkdir(db, Mkdir(pipeline.path, keep_parents=False), context)
    folder = find(db, pipeline.path).folder
    owner = principals.bind(db, Origin(pipeline.principal), context).number
    assert folder is not None
    assert owner is not None
    return rows.create_pipeline(db, folder.number, owner, pipeline.name, context)


def _recipe_of(command: ClaimItems, claim: ItemClaim) -> ItemRecipe:
    shared = command.recipe
    return ItemRecipe(shared.script, shared.libraries, shared.settings, claim.input)


def _is_overtaken(row: PipelineRow, command: ClaimItems, claim: ItemClaim, record: Record | None) -> bool:
    """Whether the result to keep is gone, or a later run may have kept the result that this one replaces."""
    if claim.action == "keep":
        return record is None or record.task != task_of(claim.task)
    if claim.action == "unlist" or record is None or record.recipe in {None, _recipe_of(command, claim)}:
        return False
    return record.as_of < command.as_of < row.stored.skipped_as_of


def _decide(record: Record, command: ClaimItems, claim: ItemClaim, context: Context) -> None:
    """Change an item's record as its claim says."""
    if claim.action == "unlist":
        record.unlisted_ms = record.unlisted_ms or context.time_ms
        return
    record.unlisted_ms = 0
    as_of = command.as_of
    if claim.action == "keep":
        record.claims = [each for each in record.claims if each.as_of > as_of or each.recipe == record.recipe]
        return
    record.is_file = claim.version > 0
    others = [each for each in record.claims if each.as_of != as_of]
    own = Claim(as_of, _recipe_of(command, claim), claim.version, claim.content)
    record.claims = sorted([*others, own], key=lambda each: each.as_of)[-MAX_CLAIMS:]
