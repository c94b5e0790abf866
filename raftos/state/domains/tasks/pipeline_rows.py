"""The stored form of pipelines, and of the record that each has of an item.

A pipeline names its folder by id, so it follows a move and returns with a restore.
"""

from __future__ import annotations

import hashlib
import sqlite3
from typing import NamedTuple

import msgspec

from raftos.levels import RESULTS_SINCE
from raftos.state.command import encode_compact
from raftos.state.domain import Context
from raftos.state.domains.files.origin_types import input_of
from raftos.state.domains.files.origins import StoredRun
from raftos.state.domains.files.tree import ROOT, find
from raftos.state.tally import ROW_BYTES, STATE_BYTES, enabled_level

CHECK_MS = 7 * 86_400_000
"""How often a pipeline is searched for records that have expired."""
_OUTPUTS_PER_ROW = 10
"""Decoding and encoding an output's entry takes a fraction of a statement's time."""

_PIPELINE = "SELECT id, pipeline FROM pipelines WHERE folder = ? AND owner = ? AND name = ?"
_NAMESAKES = """
SELECT ifnull(principals.name, 'cluster'), pipeline FROM pipelines LEFT JOIN principals ON number = owner
WHERE folder = ? AND pipelines.name = ? AND (number IS NOT NULL OR owner = 0) ORDER BY owner
"""
"""The cluster principal has the number 0, and no row."""
_NEW_PIPELINE = """
INSERT INTO pipelines (folder, owner, name, check_ms, checked_item, pipeline) VALUES (?, ?, ?, ?, NULL, ?)
"""
_RECORD = "SELECT record FROM pipeline_items WHERE pipeline = ? AND item = ?"
_SAVE_RECORD = "REPLACE INTO pipeline_items (pipeline, item, record) VALUES (?, ?, ?)"
_DROP_RECORD = "DELETE FROM pipeline_items WHERE pipeline = ? AND item = ? RETURNING length(record)"
_NEWEST = """
SELECT file, version, content, headers FROM file_entries JOIN file_versions ON file = id
WHERE parent = ? AND name = ? ORDER BY version DESC LIMIT 1
"""
_BYTES = """
SELECT (SELECT total(?1 + length(CAST(name AS BLOB)) + length(pipeline)) FROM pipelines)
    + (SELECT total(?1 + length(CAST(item AS BLOB)) + length(record)) FROM pipeline_items)
"""


class StoredPipeline(msgspec.Struct, array_like=True):
    project: str = ""
    """Empty for a trigger or a flow, whose name alone identifies it."""
    code: str = ""
    """The digest of the last run's code, by which a project is recognized after it was renamed."""
    skipped_as_of: int = 0
    """The latest run that has compared the records. It has not seen the claims that were made since."""
    former_owners: dict[int, int] = {}
    """The numbers of its trigger's former owners, each with the revision at which the pipeline left it."""

    def has_inherited(self, run: StoredRun) -> bool:
        """Whether a run with the pipeline's name is from a former owner, and began before the transfer."""
        return run.owner_number is not None and run.as_of < self.former_owners.get(run.owner_number, 0)


class ItemRecipe(msgspec.Struct, frozen=True, array_like=True):
    script: str
    libraries: str
    settings: str
    input: str

    @property
    def digest(self) -> bytes:
        return hashlib.sha256(encode_compact(self)).digest()[:16]


class Claim(msgspec.Struct, array_like=True):
    """A run that has not stored the item yet. It stays after a failure, because the run can be retried."""

    as_of: int
    recipe: ItemRecipe
    input_version: int
    input_content: int
    """Unlike its version number, this differs for another file at the item's path."""
    has_failed: bool = False


class Output(msgspec.Struct, frozen=True, array_like=True):
    content: int
    as_of: int


class Record(msgspec.Struct, array_like=True):
    is_file: bool = False
    """Whether the item is the path of a stored input."""
    claims: list[Claim] = []
    """In the order of `as_of`."""
    task: int = 0
    """The task of the latest run that has stored the item; 0 if none has."""
    as_of: int = 0
    recipe: ItemRecipe | None = None
    """That run's; None if it is unknown, as for a copy of a job."""
    outputs: dict[str, Output] = {}
    """By name in the folder. Those of an earlier run than `as_of` are leftovers."""
    replaced_as_of: int = 0
    """The latest run that has replaced the outputs as a set. No earlier run can store any."""
    unlisted_ms: int = 0
    """Since when the item is known to be no input any more; 0 while it is one."""

    @property
    def size_rows(self) -> int:
        """About how many rows cost as much as reading and writing it."""
        return 1 + len(self.outputs) // _OUTPUTS_PER_ROW

    def claim_of(self, as_of: int) -> Claim | None:
        return next((claim for claim in self.claims if claim.as_of == as_of), None)


class PipelineRow(NamedTuple):
    id: int
    folder: int
    stored: StoredPipeline


class Newest(NamedTuple):
    """The current version of a file."""

    file: int
    version: int
    content: int
    headers: bytes


decode_record = msgspec.msgpack.Decoder(Record).decode
_decode_pipeline = msgspec.msgpack.Decoder(StoredPipeline).decode


def find_pipeline(db: sqlite3.Connection, path: str, owner: int | None, name: str) -> PipelineRow | None:
    folder = find(db, path).folder
    if folder is None:
        return None
    row = db.execute(_PIPELINE, (folder.number, owner, name)).fetchone()
    return PipelineRow(row[0], folder.number, _decode_pipeline(row[1])) if row else None


def create_pipeline(
    db: sqlite3.Connection, folder: int, owner: int, name: str, context: Context
) -> PipelineRow:
    stored = StoredPipeline()
    blob = encode_compact(stored)
    number = db.execute(_NEW_PIPELINE, (folder, owner, name, context.time_ms + CHECK_MS, blob)).lastrowid
    assert number is not None
    context.counts[STATE_BYTES] += ROW_BYTES + len(name.encode()) + len(blob)
    return PipelineRow(number, folder, stored)


def save_pipeline(db: sqlite3.Connection, pipeline: PipelineRow, context: Context) -> None:
    blob = encode_compact(pipeline.stored)
    [(old_bytes,)] = db.execute("SELECT length(pipeline) FROM pipelines WHERE id = ?", (pipeline.id,))
    db.execute("UPDATE pipelines SET pipeline = ? WHERE id = ?", (blob, pipeline.id))
    context.counts[STATE_BYTES] += len(blob) - old_bytes


def transfer_pipeline(
    db: sqlite3.Connection, path: str, name: str, *, former: int, heir: int, context: Context
) -> None:
    """Give a pipeline's results to another owner, and its records unless that owner has such a pipeline."""
    source = find_pipeline(db, path, former, name)
    if source is None or former == heir:
        return
    target = find_pipeline(db, path, heir, name) or source
    inherited = [*target.stored.former_owners.items(), *source.stored.former_owners.items()]
    # Sorted, so that each owner gets its latest revision.
    target.stored.former_owners = dict(sorted([*inherited, (former, context.revision)]))
    db.execute("UPDATE pipelines SET owner = ? WHERE id = ?", (heir, target.id))
    save_pipeline(db, target, context)


def is_run_of(run: StoredRun, owner: int | None, name: str, row: PipelineRow | None) -> bool:
    """Whether a run belongs to the pipeline with this owner, name and row, also through a transfer."""
    is_inherited = row is not None and row.stored.has_inherited(run)
    return run.name == name and (run.owner_number == owner or is_inherited)


def heirs_of(db: sqlite3.Connection, folder: int, name: str) -> dict[str, StoredPipeline]:
    """Return the pipelines of this name that have former owners, by the principal that owns them now."""
    found = {principal: _decode_pipeline(blob) for principal, blob in db.execute(_NAMESAKES, (folder, name))}
    return {principal: stored for principal, stored in found.items() if stored.former_owners}


def drop_pipeline(db: sqlite3.Connection, pipeline: int, context: Context) -> None:
    statement = "DELETE FROM pipelines WHERE id = ? RETURNING length(CAST(name AS BLOB)) + length(pipeline)"
    [(size_bytes,)] = db.execute(statement, (pipeline,))
    context.counts[STATE_BYTES] -= ROW_BYTES + size_bytes


def load_record(db: sqlite3.Connection, pipeline: int, item: str) -> Record | None:
    row = db.execute(_RECORD, (pipeline, item)).fetchone()
    return decode_record(row[0]) if row else None


def save_record(db: sqlite3.Connection, pipeline: int, item: str, record: Record, context: Context) -> None:
    blob = encode_compact(record)
    old = db.execute(_RECORD, (pipeline, item)).fetchone()
    old_bytes = len(old[0]) if old else -ROW_BYTES - len(item.encode())
    db.execute(_SAVE_RECORD, (pipeline, item, blob))
    context.counts[STATE_BYTES] += len(blob) - old_bytes


def drop_record(db: sqlite3.Connection, pipeline: int, item: str, context: Context) -> None:
    [(size_bytes,)] = db.execute(_DROP_RECORD, (pipeline, item))
    context.counts[STATE_BYTES] -= ROW_BYTES + len(item.encode()) + size_bytes


def newest(db: sqlite3.Connection, folder: int, name: str) -> Newest | None:
    """Return the current version of the file at a path below a folder."""
    if "/" in name:
        spot = find(db, f"/{name}", folder)
        if spot.file is None:
            return None
        folder = spot.chain[-1].number
        name = spot.name
    row = db.execute(_NEWEST, (folder, name)).fetchone()
    return Newest(*row) if row else None


def unchanged(db: sqlite3.Connection, folder: int, outputs: dict[str, Output]) -> dict[str, Output]:
    """Return the outputs that the folder still has as they were stored."""
    found = {name: newest(db, folder, name) for name in outputs}
    return {
        name: outputs[name] for name, now in found.items() if now and now.content == outputs[name].content
    }


def has_input(db: sqlite3.Connection, item: str) -> bool:
    """Whether the stored file of an item exists."""
    return newest(db, ROOT, input_of(item)[1:]) is not None


def pipeline_bytes(db: sqlite3.Connection) -> int:
    """Return how many bytes the pipelines add to the state size."""
    if enabled_level(db) < RESULTS_SINCE:
        return 0
    return int(db.execute(_BYTES, (ROW_BYTES,)).fetchone()[0])
