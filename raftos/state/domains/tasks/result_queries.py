"""Derives from a pipeline's records which of its items are up to date, and why the others have failed."""

from __future__ import annotations

import json
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple

from msgspec.structs import replace

from raftos.state.domains.access import principals
from raftos.state.domains.access.grants import MissingGrant
from raftos.state.domains.files.origin_types import input_of
from raftos.state.domains.files.origins import OriginReader
from raftos.state.domains.files.queries import in_one_transaction
from raftos.state.domains.files.tree import ROOT
from raftos.state.domains.tasks import pipeline_rows as rows
from raftos.state.domains.tasks.claims import row_of
from raftos.state.domains.tasks.lifecycle import decode_kept, range_of
from raftos.state.domains.tasks.pipeline_queries import ROWS_PER_PAGE, output_state
from raftos.state.domains.tasks.pipeline_rows import ItemRecipe, Newest, PipelineRow, Record
from raftos.state.domains.tasks.pipeline_types import digest_of, input_digest
from raftos.state.domains.tasks.result_types import (
    MAX_LISTED_ITEMS,
    MAX_LISTED_OUTPUTS,
    ItemResult,
    ItemResults,
    ListResults,
    ResultState,
)
from raftos.state.domains.tasks.spec import FAILED, NUMBER_BITS, NUMBER_MASK, name_of

_ROWS_PER_INPUT = 2
"""Looking up an item's file costs about as much as checking two outputs."""
_SEARCHED_SUBMISSIONS = 20
"""A run is submitted right after it has begun, so few of its owner's failures lie in between."""

_RECORDS = "SELECT item, record FROM pipeline_items WHERE pipeline = ? AND item {} ? ORDER BY item"
_SHA256 = "SELECT lower(hex(ifnull(sha256, x''))) FROM file_contents WHERE id = ?"
_FAILED_SUBMISSIONS = """
SELECT id, kept FROM submissions INDEXED BY submissions_failed
WHERE failed > 0 AND id > ? AND principal = ? ORDER BY id LIMIT ?
"""
_FAILED_TASKS = f"""
SELECT CAST(item AS TEXT), id, ifnull(reason, 'exit code ' || exit_code) FROM tasks
WHERE id BETWEEN ? AND ? AND state = {FAILED} AND CAST(item AS TEXT) IN (SELECT value FROM json_each(?))
"""


class _Failure(NamedTuple):
    task: str
    reason: str | None


class _Classifier:
    """Decides the states of one pipeline's items."""

    def __init__(self, db: sqlite3.Connection, pipeline: PipelineRow, folder: str) -> None:
        self._db = db
        self._pipeline = pipeline
        self._folder = folder
        self._origins = OriginReader(db)

    def state_of(self, item: str, record: Record) -> ResultState | None:
        """Return None for what is no longer an item."""
        source = rows.newest(self._db, ROOT, input_of(item)[1:]) if record.is_file else None
        if record.unlisted_ms or (record.is_file and source is None):
            return None
        later_claims = [claim for claim in record.claims if claim.as_of > record.as_of]
        claim = later_claims[-1] if later_claims else None
        has_other_recipe = claim is not None and claim.recipe != record.recipe
        if not has_other_recipe and self._is_current(item, record, source):
            return "current"
        if claim is None or not claim.has_failed:
            return "outdated"
        is_same_file = source is None or source.content == claim.input_content
        return "failed" if is_same_file or self._has_read(claim.recipe, item, source) else "outdated"

    def _is_current(self, item: str, record: Record, source: Newest | None) -> bool:
        recipe = record.recipe
        if recipe is None or digest_of(recipe.script, recipe.libraries) != self._pipeline.stored.code:
            return False
        outputs, _ = output_state(self._db, self._origins, self._pipeline, self._folder, item, record)
        if outputs not in {"whole", "edited"}:
            return False
        if self._has_read(recipe, item, source):
            return True
        position = self._position_of(record.task)
        return position is not None and self._has_read(recipe, item, source, position)

    def _has_read(
        self, recipe: ItemRecipe, item: str, source: Newest | None, position: tuple[int, int] | None = None
    ) -> bool:
        """Whether a recipe has the bytes of the item's own file, if there is one."""
        if source is None or not recipe.input:
            return True
        [(sha256,)] = self._db.execute(_SHA256, (source.content,))
        versions = {input_of(item)[1:]: sha256 or str(source.content)}
        return recipe.input == input_digest(None, versions, position)

    def _position_of(self, task: int) -> tuple[int, int] | None:
        """Return a task's index and its array's size, which are inputs of a script that names them."""
        row = self._db.execute(
            "SELECT count FROM submissions WHERE id = ?", (task >> NUMBER_BITS,)
        ).fetchone()
        return ((task & NUMBER_MASK) - 1, row[0]) if row else None


@in_one_transaction
def list_results(
    db: sqlite3.Connection, query: ListResults, is_readable: Callable[[str], bool] = bool
) -> ItemResults:
    """Raises Denied for an input that the caller may not read, whose existence a state would reveal."""
    pipeline = row_of(db, query.pipeline)
    if pipeline is None:
        return ItemResults({}, [])
    classifier = _Classifier(db, pipeline, query.pipeline.path)
    counts = Counter[str]()
    listed: list[ItemResult] = []
    failed_by_run = defaultdict[int, list[str]](list)
    checked_rows = 0
    cursor = None
    statement = _RECORDS.format(">=" if query.after is None else ">")
    with closing(db.execute(statement, (pipeline.id, query.after or ""))) as found:
        for item, blob in found:
            record = rows.decode_record(blob)
            if record.is_file and not record.unlisted_ms and not is_readable(input_of(item)):
                raise MissingGrant("read", "files", input_of(item))
            state = classifier.state_of(item, record)
            if state:
                counts[state] += 1
            if state and counts[state] <= MAX_LISTED_ITEMS:
                listed.append(_listed(item, record, state))
                if state == "failed":
                    failed_by_run[record.claims[-1].as_of].append(item)
            checked_rows += 1 + _ROWS_PER_INPUT + len(record.outputs)
            if checked_rows >= ROWS_PER_PAGE:
                cursor = item
                break
    owner = principals.number_of(db, query.pipeline.principal)
    failures: dict[str, _Failure] = {}
    for as_of, items in failed_by_run.items():
        failures |= _failures_of(db, owner, as_of, items)
    listed = [
        replace(each, **failures[each.item]._asdict()) if each.item in failures else each for each in listed
    ]
    return ItemResults(dict(counts), listed, cursor)


def _listed(item: str, record: Record, state: ResultState) -> ItemResult:
    outputs = [name for name, output in record.outputs.items() if output.as_of == record.as_of]
    return ItemResult(
        item=item,
        state=state,
        input=input_of(item) if record.is_file else None,
        outputs=outputs[:MAX_LISTED_OUTPUTS],
        output_count=len(outputs),
        task=name_of(record.task) if record.task and state != "failed" else None,
    )


def _failures_of(
    db: sqlite3.Connection, owner: int | None, as_of: int, items: list[str]
) -> dict[str, _Failure]:
    """Return the failed tasks of these items in the run that began at `as_of`, unless they have expired."""
    for number, blob in db.execute(_FAILED_SUBMISSIONS, (as_of, owner, _SEARCHED_SUBMISSIONS)).fetchall():
        job = decode_kept(blob).spec.job
        if job and job.batch and job.batch.as_of == as_of:
            found = db.execute(_FAILED_TASKS, (*range_of(str(number)), json.dumps(items)))
            return {item: _Failure(name_of(task), reason) for item, task, reason in found}
    return {}
