"""Deletes the records of items that are no inputs any more, and then the pipelines that have no records.

The results stay, with their origins. An input that returns after its record has expired runs once more.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import Annotated, ClassVar

from raftos.levels import RESULTS_SINCE
from raftos.state.command import Command, Ok, Result, described
from raftos.state.domain import Context
from raftos.state.domains.tasks import pipeline_rows as rows
from raftos.state.domains.tasks.pipeline_rows import Record
from raftos.state.domains.tasks.types import Done

KEEP_MS = 30 * 86_400_000
"""How long the record of a former input is retained, so that one that returns is still up to date."""
RECORDS_PER_COMMAND = 300
OUTPUTS_PER_COMMAND = 1_000
"""A command ends with the record that reaches this number, because each output may be looked up."""
PIPELINES_PER_ROUND = 10

_DUE = "SELECT id FROM pipelines WHERE check_ms <= ? ORDER BY check_ms, id LIMIT ?"
_PIPELINE = "SELECT folder, checked_item FROM pipelines WHERE id = ? AND check_ms <= ?"
_NEXT = "SELECT item, record FROM pipeline_items WHERE pipeline = ? AND item {} ? ORDER BY item LIMIT ?"
_CONTINUE = "UPDATE pipelines SET checked_item = ? WHERE id = ?"
_FINISH = "UPDATE pipelines SET checked_item = NULL, check_ms = ? WHERE id = ?"


class ExpireRecords(Command, frozen=True, tag="tasks.expire_records"):
    """Check the next records of a pipeline, if that is due."""

    since: ClassVar[int] = RESULTS_SINCE
    internal: ClassVar[bool] = True

    pipeline: Annotated[int, described("Its id.")]


def due(db: sqlite3.Connection, now_ms: int) -> list[Command]:
    return [ExpireRecords(number) for (number,) in db.execute(_DUE, (now_ms, PIPELINES_PER_ROUND))]


def apply_expire_records(db: sqlite3.Connection, command: ExpireRecords, context: Context) -> Result:
    pipeline = command.pipeline
    row = db.execute(_PIPELINE, (pipeline, context.time_ms)).fetchone()
    if row is None:
        return Ok(Done([]))
    folder, after = row
    has_folder = db.execute("SELECT 1 FROM file_folders WHERE id = ?", (folder,)).fetchone() is not None
    statement = _NEXT.format(">=" if after is None else ">")
    found, has_more = _page(db, statement, (pipeline, after or "", RECORDS_PER_COMMAND))
    for item, record in found:
        if not has_folder or 0 < record.unlisted_ms <= context.time_ms - KEEP_MS:
            rows.drop_record(db, pipeline, item, context)
        elif not record.unlisted_ms and not _is_in_use(db, folder, item, record):
            record.unlisted_ms = context.time_ms
            rows.save_record(db, pipeline, item, record, context)
    if has_more:
        db.execute(_CONTINUE, (found[-1][0], pipeline))
    elif db.execute("SELECT 1 FROM pipeline_items WHERE pipeline = ?", (pipeline,)).fetchone():
        db.execute(_FINISH, (context.time_ms + rows.CHECK_MS, pipeline))
    else:
        rows.drop_pipeline(db, pipeline, context)
    return Ok(Done([]))


def _page(
    db: sqlite3.Connection, statement: str, values: tuple[int, str, int]
) -> tuple[list[tuple[str, Record]], bool]:
    """Return the records that one command checks, and whether more may follow."""
    found = []
    outputs = 0
    with closing(db.execute(statement, values)) as cursor:
        for item, blob in cursor:
            record = rows.decode_record(blob)
            found.append((item, record))
            outputs += len(record.outputs)
            if outputs >= OUTPUTS_PER_COMMAND:
                return found, True
    return found, len(found) == RECORDS_PER_COMMAND


def _is_in_use(db: sqlite3.Connection, folder: int, item: str, record: Record) -> bool:
    """Whether an item's stored file exists or, for an item of a list, one of its outputs."""
    if record.is_file:
        return rows.has_input(db, item)
    return any(rows.newest(db, folder, name) for name in record.outputs)
