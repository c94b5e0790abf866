"""Compares a pipeline's records with today's recipe, and with the files that its folder has now."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import cache, partial
from itertools import islice

from raftos.errors import Conflict
from raftos.state.command import MAX_ROWS
from raftos.state.domains.access import principals
from raftos.state.domains.files.apply import decode_headers
from raftos.state.domains.files.history import predecessors
from raftos.state.domains.files.multipart_types import Walk
from raftos.state.domains.files.origin_types import input_of
from raftos.state.domains.files.origins import Made, OriginReader
from raftos.state.domains.files.queries import in_one_transaction
from raftos.state.domains.files.tree import ROOT, find
from raftos.state.domains.files.walk import walk
from raftos.state.domains.tasks import pipeline_rows as rows
from raftos.state.domains.tasks.claims import project_clash, row_of
from raftos.state.domains.tasks.output_types import writer_in
from raftos.state.domains.tasks.pipeline_rows import ItemRecipe, Newest, PipelineRow, Record, StoredPipeline
from raftos.state.domains.tasks.pipeline_types import (
    Change,
    ComparedVariables,
    CompareVariables,
    FindWriters,
    ItemRecord,
    ItemRecords,
    ListRecords,
    ListUnrecorded,
    Outputs,
    ResultWriter,
    ResultWriters,
    SharedRecipe,
    Unrecorded,
    variables_digest,
)
from raftos.state.domains.tasks.queries import submission_of
from raftos.state.domains.tasks.spec import name_of

ROWS_PER_PAGE = 4 * MAX_ROWS
"""The records and outputs that one page checks, in about 50 ms."""
_SEARCHED_VERSIONS = 100
_SEARCHED_PREDECESSORS = 3
"""These bound the search for an earlier result in the history of an edited file."""

_EQUAL_CONTENTS = """
SELECT content FROM (SELECT content FROM file_versions WHERE file = ? ORDER BY version DESC LIMIT ?)
JOIN file_contents ON id = content WHERE sha256 = (SELECT sha256 FROM file_contents WHERE id = ?)
"""
_RECORDS = "SELECT item, record FROM pipeline_items WHERE pipeline = ?1 AND item {} ?2 {} ORDER BY item"
_NAMED = "AND item IN (SELECT value FROM json_each(?3))"


@in_one_transaction
def list_records(db: sqlite3.Connection, query: ListRecords) -> ItemRecords:
    """Return a page of records. Raises Conflict."""
    folder = find(db, query.pipeline.path).folder
    files = folder.files if folder else 0
    pipeline = row_of(db, query.pipeline)
    if pipeline is None:
        return ItemRecords([], files=files)
    if clash := project_clash(pipeline, query.pipeline, query.recipe):
        raise Conflict(clash.message)
    statement = _RECORDS.format(">=" if query.after is None else ">", _NAMED if query.items else "")
    values: list[object] = [pipeline.id, query.after or ""]
    if query.items:
        values.append(json.dumps(query.items))
    origins = OriginReader(db)
    items: list[ItemRecord] = []
    checked_rows = 0
    recorded_files = 0
    with closing(db.execute(statement, values)) as found:
        for item, blob in found:
            if checked_rows >= ROWS_PER_PAGE:
                return ItemRecords(items, more=True, files=files, recorded_files=recorded_files)
            record = rows.decode_record(blob)
            outputs, count = output_state(db, origins, pipeline, query.pipeline.path, item, record)
            items.append(_compared(item, record, outputs, query.recipe))
            checked_rows += 1 + len(record.outputs)
            recorded_files += count
    return ItemRecords(items, files=files, recorded_files=recorded_files)


def _compared(item: str, record: Record, outputs: Outputs, today: SharedRecipe) -> ItemRecord:
    last = record.claims[-1] if record.claims else None
    has_failed = last is not None and last.has_failed and not _change_of(last.recipe, today)
    return ItemRecord(
        item=item,
        task=name_of(record.task) if record.task else "",
        input=record.recipe.input if record.recipe else "",
        change=_change_of(record.recipe, today),
        outputs=outputs,
        failed_input=last.recipe.input if last and has_failed else None,
        is_contested=any(claim.recipe != record.recipe for claim in record.claims),
        is_unlisted=bool(record.unlisted_ms),
    )


def _change_of(recipe: ItemRecipe | None, today: SharedRecipe) -> Change:
    if recipe is None:
        return "unknown"
    if recipe.settings != today.settings:
        return "settings"
    if recipe.libraries != today.libraries:
        return "libraries"
    return "script" if recipe.script != today.script else ""


def output_state(
    db: sqlite3.Connection, origins: OriginReader, pipeline: PipelineRow, path: str, item: str, record: Record
) -> tuple[Outputs, int]:
    """Return what has become of an item's outputs, and how many of them the folder has unchanged."""
    found: set[Outputs] = set()
    count = 0
    for name, output in record.outputs.items():
        newest = rows.newest(db, pipeline.folder, name)
        is_unchanged = newest is not None and newest.content == output.content
        count += is_unchanged
        if output.as_of < record.as_of:
            found.add("leftover" if is_unchanged else "whole")
        elif not is_unchanged:
            found.add(_replacement(db, origins, newest, item, record))
    by_severity: tuple[Outputs, ...] = ("lost", "leftover", "edited")
    state: Outputs = next((each for each in by_severity if each in found), "whole")
    if state == "edited" and _has_input_for_output(db, path, item, record):
        return "lost", count
    return state, count


def _has_input_for_output(db: sqlite3.Connection, folder: str, item: str, record: Record) -> bool:
    """Whether an item's result has replaced its input, and an input has replaced that result again."""
    path = input_of(item)
    prefix = folder.rstrip("/") + "/"
    if not (record.is_file and path.startswith(prefix)):
        return False
    output = record.outputs.get(path.removeprefix(prefix))
    return output is not None and not rows.unchanged(db, ROOT, {path[1:]: output})


def _replacement(
    db: sqlite3.Connection, origins: OriginReader, newest: Newest | None, item: str, record: Record
) -> Outputs:
    """Classify the file that has taken the place of an output."""
    if newest is None:
        return "lost"
    made = origins.find(newest.file, newest.content)
    if made is None and writer_in(decode_headers(newest.headers)):
        return "lost"
    results = [made] if made else _equal_results(db, origins, newest)
    if not results:
        return "edited"
    recipe = record.recipe
    return "whole" if recipe and any(each.origin.is_of(item, recipe.digest) for each in results) else "lost"


def _equal_results(db: sqlite3.Connection, origins: OriginReader, newest: Newest) -> list[Made]:
    """Return the origins of a file's earlier versions that have its bytes.

    A result that returns from a backup or a local copy is a new content, but no edit.
    """
    earlier_files = islice(predecessors(db, newest.file), _SEARCHED_PREDECESSORS)
    found = (
        origins.find(file, content)
        for file in (newest.file, *(number for number, _ in earlier_files))
        for (content,) in db.execute(_EQUAL_CONTENTS, (file, _SEARCHED_VERSIONS, newest.content)).fetchall()
    )
    return [made for made in found if made]


@in_one_transaction
def list_unrecorded(
    db: sqlite3.Connection, query: ListUnrecorded, is_readable: Callable[[str], bool] = bool
) -> Unrecorded:
    """Search the next files of the folder for results that no record names."""
    folder = find(db, query.pipeline.path).folder
    if folder is None:
        return Unrecorded([], None)
    pipeline = row_of(db, query.pipeline)
    owner = principals.number_of(db, query.pipeline.principal)
    origins = OriginReader(db)
    page = walk(db, Walk(query.pipeline.path, after=query.after))
    record_of = cache(lambda item: pipeline and rows.load_record(db, pipeline.id, item))

    def is_gone(item: str) -> bool:
        return is_readable(input_of(item)) and not rows.has_input(db, item)

    names = []
    for entry in page.items:
        newest = rows.newest(db, folder.number, entry.name) if entry.version else None
        made = newest and origins.find(newest.file, newest.content)
        if made is None:
            is_unrecorded = writer_in(entry.headers) is not None
        else:
            is_own = rows.is_run_of(made.run, owner, query.pipeline.name, pipeline)
            is_unrecorded = not _is_accounted_for(is_gone, record_of, entry.name, made, is_own=is_own)
        if is_unrecorded:
            names.append(entry.name)
    return Unrecorded(names, page.items[-1].name if page.more else None)


def _is_accounted_for(
    is_gone: Callable[[str], bool],
    record_of: Callable[[str], Record | None],
    name: str,
    made: Made,
    *,
    is_own: bool,
) -> bool:
    """Whether a record names a result, or it is the pipeline's result of an input that is gone."""
    item = made.origin.item
    if item is None:
        return False
    record = record_of(item)
    if record is None:
        return is_own and made.run.has_files and is_gone(item)
    return name in record.outputs


@in_one_transaction
def find_writers(db: sqlite3.Connection, query: FindWriters) -> ResultWriters:
    folder = find(db, query.path).folder
    if folder is None:
        return ResultWriters([None] * len(query.names))
    origins = OriginReader(db)
    heirs_of = cache(partial(rows.heirs_of, db, folder.number))
    found = [rows.newest(db, folder.number, name) for name in query.names]
    return ResultWriters([newest and _writer_of(origins, heirs_of, newest) for newest in found])


def _writer_of(
    origins: OriginReader, heirs_of: Callable[[str], dict[str, StoredPipeline]], newest: Newest
) -> ResultWriter:
    if made := origins.find(newest.file, newest.content):
        run = made.run
        heirs = tuple(heir for heir, stored in heirs_of(run.name).items() if stored.has_inherited(run))
        return ResultWriter(
            task=made.origin.task_name,
            name=run.name,
            owner=run.owner,
            script_sha256=run.script_sha256,
            is_update=run.updates,
            heirs=heirs,
        )
    writer = writer_in(decode_headers(newest.headers))
    return ResultWriter(name_of(writer.task) if writer else "")


def compare_variables(db: sqlite3.Connection, query: CompareVariables) -> ComparedVariables:
    """Raises NotFound."""
    return ComparedVariables(variables_digest(submission_of(db, query.id).spec.env) == query.digest)
