"""Applies `files.copy_many`."""

from __future__ import annotations

import sqlite3

from raftos.state.command import Ok, Rejected, Result
from raftos.state.domain import Context
from raftos.state.domains.files.apply import source_content
from raftos.state.domains.files.batch_writer import BatchWriter
from raftos.state.domains.files.contents import add_content_reference
from raftos.state.domains.files.copy_types import CopiedMany, CopyMany
from raftos.state.domains.files.replication import replicate_content
from raftos.state.domains.files.tree import Spot, find, find_in


def apply_copy_many(db: sqlite3.Connection, command: CopyMany, context: Context) -> Result:
    """Copy files until one is rejected, or has taken the rest of the command's rows."""
    writer = BatchWriter(db, command.author, context)
    source = None
    rejected = None
    count = 0
    for item in command.items:
        source = _find_beside(db, item.path, source)
        content = source_content(db, source, None, context)
        if isinstance(content, Rejected):
            rejected = content
            break
        target = writer.find(item.to)
        rejected = writer.check(target, None, content.size_bytes)
        if rejected:
            break
        add_content_reference(db, content.number)
        gains_replicas = replicate_content(db, content.number, target.chain, context)
        writer.write(target, content)
        count += 1
        if gains_replicas or target.missing:  # Either can write hundreds of rows.
            break
    writer.write_totals()
    if rejected and not count:
        return rejected
    return Ok(CopiedMany(count))


def _find_beside(db: sqlite3.Connection, path: str, previous: Spot | None) -> Spot:
    """Resolve a path, reusing the ancestors of an existing file if both are in one folder."""
    folder, _, name = path.rpartition("/")
    if previous and previous.path == f"{folder}/{previous.name}":
        return find_in(db, previous.chain, path, name)
    return find(db, path)
