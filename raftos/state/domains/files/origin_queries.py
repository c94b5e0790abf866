"""Reads the origins of a file's versions."""

from __future__ import annotations

import sqlite3
from collections.abc import Collection

import msgspec

from raftos.state.domains.files.history import owner_of
from raftos.state.domains.files.origin_types import FindOrigins, Origins, ResultOrigin, input_of
from raftos.state.domains.files.origins import Made, OriginReader
from raftos.state.domains.files.past import Readable, may_read
from raftos.state.domains.files.queries import file_at, in_one_transaction
from raftos.state.domains.files.retention import find_version


@in_one_transaction
def find_origins(
    db: sqlite3.Connection,
    query: FindOrigins,
    readable: Readable = None,
    owners: Collection[int] | None = None,
) -> Origins:
    """Return each version's origin. With `owners`, only those principals' commands and items are shown."""
    reader = OriginReader(db)
    newest = file_at(db, query.path)
    items: list[ResultOrigin | None] = []
    for version in query.versions:
        file = owner_of(db, newest, version)
        stored = find_version(db, file, version)
        made = None
        if stored and may_read(db, file, version, readable):
            made = reader.find(file, stored.content)
        items.append(made and _shown(made, is_visible=owners is None or made.run.owner_number in owners))
    return Origins(items)


def _shown(made: Made, *, is_visible: bool) -> ResultOrigin:
    run, origin = made
    public = ResultOrigin(
        kind=run.kind,
        name=run.name,
        owner=run.owner,
        task=origin.task_name,
        time_ms=origin.time_ms,
        script_sha256=run.script_sha256 or None,
    )
    if not is_visible:
        return public
    return msgspec.structs.replace(
        public,
        commit=run.commit or None,
        command=run.command,
        item=origin.item,
        input=input_of(origin.item) if origin.item and run.has_files else None,
        input_version=origin.input_version or None,
    )
